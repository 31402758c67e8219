//! The list of stores, and the macro that makes a test for each.

/// Passes the list to a rule of [`on_every_store`]. A row has the store's name in tests, its [`Kind`], the needs of
/// a test in the gate, and those of a test outside it. An attribute cannot concatenate them.
#[doc(hidden)]
#[macro_export]
macro_rules! with_stores {
    ($($rule:tt)*) => {
        $crate::on_every_store! { $($rule)*
            sqlite        Sqlite       []                   ["needs extra-time"]
            redis         Redis        ["needs redis"]      ["needs redis, extra-time"]
            rented        Rented       ["needs redis"]      ["needs redis, extra-time"]
            sentinel      Sentinel     ["needs redis"]      ["needs redis, extra-time"]
            cluster       Cluster      ["needs redis"]      ["needs redis, extra-time"]
            quorum        Quorum       ["needs redis"]      ["needs redis, extra-time"]
            ring          Ring         ["needs redis"]      ["needs redis, extra-time"]
            changing_ring ChangingRing ["needs redis"]      ["needs redis, extra-time"]
            postgres      Postgres     ["needs postgres"]   ["needs postgres, extra-time"]
            etcd          Etcd         ["needs etcd"]       ["needs etcd, extra-time"]
            consul        Consul       ["needs consul"]     ["needs consul, extra-time"]
            kubernetes    Kubernetes   ["needs kubernetes"] ["needs kubernetes, extra-time"]
        }
    };
}

/// Makes a test of a scenario for each store.
///
/// ```
/// use leasehold_chaos::on_every_store;
/// use leasehold_chaos::site::{Kind, Site};
///
/// fn readers_share(kind: Kind) {
///     let site = Site::start(kind);
///     // Connect to `site.url()`.
/// }
///
/// on_every_store!(readers_share; gate sqlite redis; except quorum: "it has only mutexes");
/// # fn main() {}
/// ```
///
/// These tests are named `readers_share::redis` and so on. A list, `[first second]`, gives `redis::first` and
/// `redis::second` instead. Any of these clauses may follow, in this order:
///
/// | clause | meaning |
/// |---|---|
/// | `via RUNNER` | calls `RUNNER(kind, scenario)` instead of `scenario(kind)` |
/// | `gate STORE ..` | CI's gate runs these stores. The others declare the need `extra-time` |
/// | `ignore "REASON"` | the others get this `#[ignore]` instead |
/// | `except STORE ..: "WHY"` | these stores get no test; repeatable |
/// | `also NAME: VALUE` | adds a special set-up, whose value takes the place of `kind`; repeatable |
#[macro_export]
macro_rules! on_every_store {
    (@kinds $($store:ident $kind:ident $needs:tt $more:tt)*) => {
        /// A store that several processes can share.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $(#[doc = concat!("`", stringify!($store), "` in the names of tests.")] $kind,)*
        }

        impl Kind {
            /// All stores.
            pub const ALL: &[Self] = &[$(Self::$kind),*];
        }
    };
    (@rows $($store:ident $kind:ident $needs:tt $more:tt)*) => {
        $(test_store!($store ($crate::site::Kind::$kind) $needs $more);)*
    };
    (
        @clauses $scenarios:tt $runner:tt $reason:tt [$($quick:ident)*] [$($omitted:ident)*]
        $($special:ident $set_up:tt)*
    ) => {
        // Only the rules of a macro can compare names.
        macro_rules! test_store {
            $(($omitted $value:tt $needs:tt $more:tt) => {};)*
            $(($quick $value:tt $needs:tt $more:tt) => {
                $crate::on_every_store!(@store $quick $scenarios $runner $value [] $needs);
            };)*
            ($store:ident $value:tt $needs:tt $more:tt) => {
                $crate::on_every_store!(@store $store $scenarios $runner $value $reason $more);
            };
        }
        $crate::with_stores!(@rows);
        $(test_store!($special $set_up ["needs servers"] ["needs servers, extra-time"]);)*
        $(#[cfg(test)]
        #[allow(unused_imports, reason = "it fails if `gate` names a store that has no test")]
        use self::$quick as _;)*
    };
    (@store $store:ident $scenarios:tt $runner:tt $value:tt [$reason:literal] $needs:tt) => {
        $crate::on_every_store!(@store $store $scenarios $runner $value [] [$reason]);
    };
    (@store $store:ident [$($scenario:ident)*] $runner:tt $value:tt [] $needs:tt) => {
        mod $store {
            $($crate::on_every_store!(@test $scenario $scenario $runner $value $needs);)*
        }
    };
    (@store $store:ident $scenario:ident $runner:tt $value:tt [] $needs:tt) => {
        $crate::on_every_store!(@test $store $scenario $runner $value $needs);
    };
    (@test $name:ident $scenario:ident $runner:tt ($value:expr) [$($needs:literal)?]) => {
        #[test]
        $(#[ignore = $needs])?
        fn $name() {
            use super::*;
            $crate::on_every_store!(@call $runner $scenario $value);
        }
    };
    (@call [] $scenario:ident $value:expr) => { $scenario($value) };
    (@call [$runner:ident] $scenario:ident $value:expr) => { $runner($value, $scenario) };
    (@module $scenario:ident $($tests:tt)*) => { mod $scenario { $($tests)* } };
    (@module $list:tt $($tests:tt)*) => { $($tests)* };
    (
        $scenarios:tt $(; via $runner:ident)? $(; gate $($quick:ident)+)? $(; ignore $reason:literal)?
        $(; except $($omitted:ident)+: $why:literal)* $(; also $special:ident: $value:expr)* $(;)?
    ) => {
        $crate::on_every_store! { @module $scenarios
            $crate::on_every_store! {
                @clauses $scenarios [$($runner)?] [$($reason)?] [$($($quick)+)?] [$($($omitted)+)*]
                $($special ($value))*
            }
        }
    };
}

with_stores!(@kinds);
