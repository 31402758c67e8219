# Adds `.none_if_busy()` where the compiler would complain. Other calls stay as they are, and must still pass.

# The result is matched, or its value is used after `?`.
s/(\.(try_(lock|read|write|acquire|acquire_many|campaign)|(lock|read|write|acquire|acquire_many|campaign)_for)\(([^()]|\([^()]*\))*\)(\.await)?)(\?[. ]| \{$)/\1.none_if_busy()\7/
# The same for a call that a test's `World` drives.
s/(\.lock_for\([^()]*\)\)\.await)(\.unwrap\(\)\.is_some\(\))/\1.none_if_busy()\2/

# Imports the trait at the end of each file that has changed.
/\.none_if_busy\(\)/h
${
  x
  /./{
    x
    a use leasehold::NoneIfBusy as _;
    b
  }
  x
}
