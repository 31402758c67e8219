# Prints the examples in the doc comments of these Rust files as a module of tests, each named after its file and line.
# Unlike `cargo test --doc`, that can run them against another version of the library.
#
# The lines that a reader sees are unchanged. Hidden lines import through `set_up`, so they do not depend on a type's
# undocumented paths. The examples of hidden items are left out.
BEGIN { print "mod set_up { pub use leasehold::{admin::*, store::*, *}; }" }

# The end of a doc comment and of the attributes after it.
!/^ *(\/\/[\/!]|#\[)/ { printf "%s", tests; tests = "" }
/^ *#\[doc\(hidden\)\]/ { tests = "" }
!sub(/^ *\/\/[\/!] */, "") { next }

/^```/ && !is_open {
  is_open = 1
  kind = substr($0, 4)
  name = FILENAME "_" FNR
  gsub(/[^a-z0-9]+/, "_", name)
  code = ""
  next
}
/^```/ {
  is_open = 0
  if (code ~ /fn main\(/) code = code "main()\n"
  test = "fn " name "() -> impl std::process::Termination {\n" code "}\n"
  # A test that exits reports no result.
  if (kind == "" && code ~ /process::exit/) kind = "no_run"
  if (kind == "") tests = tests "#[test]\n" test
  if (kind == "no_run") tests = tests test
  next
}
is_open {
  if (sub(/^#( |$)/, "")) sub(/use leasehold::/, "use self::set_up::")
  code = code $0 "\n"
}
