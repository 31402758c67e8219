# Unpacks Debian packages with their own loader and libraries, so that those of any suite run on this machine.
# Installs nothing and needs no root. The archive and its signing key come from apt's configuration.
#
# To be sourced by a script that has set `suite` and `root`.
# shellcheck shell=bash disable=SC2154,SC2034 # the variables are shared with that script

fail() {
  echo "$0: nothing from Debian's suite $suite: $*" >&2
  exit 1
}

quietly() {
  local output
  output=$("$@" 2>&1) || { echo "$output" >&2; return 1; }
}

# The first configured archive that has Debian's main component.
archive_known() {
  # shellcheck disable=SC2016 # the names are apt's, not the shell's
  apt-get "$@" indextargets --format '$(LABEL) $(REPO_URI) $(COMPONENT)' 'Created-By: Packages' |
    awk '$1 == "Debian" && $3 == "main" && !/-security/ { print $2; exit }'
}

# unpack PACKAGE ..: fills $root, and sets `loader` and the search path `libraries`.
unpack() {
  command -v apt-get >/dev/null || fail "it needs apt-get, which this machine lacks"
  mkdir -p "$root"/apt/etc/{apt.conf.d,preferences.d,sources.list.d,trusted.gpg.d} "$root"/apt/lists/partial \
    "$root"/apt/cache/archives/partial

  archive=$(archive_known)
  if [ -z "$archive" ]; then
    # A fresh container has no package lists yet.
    lists=(-o Dir::State::lists="$root/apt/first" -o APT::Sandbox::User="$(id -un)" -o Debug::NoLocking=1)
    mkdir -p "$root/apt/first/partial"
    quietly apt-get "${lists[@]}" -q update || fail "this machine's own archive could not be reached"
    archive=$(archive_known "${lists[@]}")
  fi
  [ -n "$archive" ] || fail "apt knows no archive of Debian's main packages (apt-get indextargets); is this Debian?"
  key=/usr/share/keyrings/debian-archive-keyring.gpg
  [ -r "$key" ] || fail "$key is missing: apt-get install -y debian-archive-keyring"

  : >"$root/apt/status"
  here=$root/apt
  {
    # Backports depend on packages of the base suite.
    echo "deb [signed-by=$key] $archive ${suite%-backports} main"
    [ "$suite" = "${suite%-backports}" ] || echo "deb [signed-by=$key] $archive $suite main"
  } >"$here/etc/sources.list"
  options=(
    -o Dir::Etc::sourcelist="$here/etc/sources.list" -o Dir::Etc::sourceparts="$here/etc/sources.list.d"
    -o Dir::Etc::preferences="$here/etc/none" -o Dir::Etc::preferencesparts="$here/etc/preferences.d"
    -o Dir::State::lists="$here/lists" -o Dir::State::status="$here/status" -o Dir::State::extended_states="$here/extended"
    -o Dir::Cache="$here/cache" -o Acquire::Languages=none -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false
    -o APT::Sandbox::User="$(id -un)" -o Debug::NoLocking=1
  )
  quietly apt-get "${options[@]}" --error-on=any -q update || fail "the archive does not have that suite, or could not be reached"
  # With an empty status file, apt fetches every dependency, including the C library.
  quietly apt-get "${options[@]}" -q -y --no-install-recommends --download-only -t "$suite" install "$@" ||
    fail "the suite does not have $*, or they could not be downloaded"
  for file in "$here"/cache/archives/*.deb; do
    dpkg -x "$file" "$root" || fail "$(basename "$file") could not be unpacked"
  done
  rm -rf "$here"

  loader=$(find "$root" -name 'ld-linux*.so.*' \( -type f -o -type l \) | head -n 1)
  [ -n "$loader" ] || fail "its C library has no loader"
  libraries=
  for folder in "$root"/{usr/lib,lib}{/*-linux-gnu*,}; do
    if [ -d "$folder" ]; then libraries+=${libraries:+:}$folder; fi
  done
}
