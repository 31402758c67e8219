//! Compile-time assertions about an API.
#![allow(dead_code, reason = "only type-checked")]

use std::panic::{RefUnwindSafe, UnwindSafe};

pub(crate) trait ThreadSafe {}
impl<T: Send + Sync + Unpin> ThreadSafe for T {}

pub(crate) trait PanicSafe {}
impl<T: UnwindSafe + RefUnwindSafe> PanicSafe for T {}

pub(crate) trait SendFuture<T> {}
impl<F: Future + Send> SendFuture<F::Output> for F {}

/// The type implements these traits.
macro_rules! traits {
    ($type:ty: $($bound:path),*) => {
        const _: () = {
            const fn check<T: $($bound +)*>() {}
            check::<$type>();
        };
    };
}

/// The struct has these fields. Without a trailing `; ..`, they are enough to construct it.
macro_rules! fields {
    ($type:ty: $($field:ident: $field_type:ty),*; ..) => {
        $(const _: fn($type) -> $field_type = |value| value.$field;)*
    };
    ($type:ident $(<$parameter:ty>)?: $($field:ident: $field_type:ty),*) => {
        const _: fn($($field_type),*) -> $type $(<$parameter>)? = |$($field),*| $type { $($field),* };
    };
}

/// The enum has these variants. Without a trailing `; _`, they are enough for an exhaustive match.
macro_rules! variants {
    ($type:ident: $($variant:ident $({ $($field:tt: $field_type:ty),* })?),* $(; $rest:pat)?) => {
        const _: fn($type) -> $type = |value| match value {
            $($type::$variant { .. } => $type::$variant $({ $($field: None::<$field_type>.unwrap()),* })?,)*
            $($rest => value,)?
        };
    };
}

/// The type or module has functions that can be called with these signatures. Generic parameters and `where`
/// clauses go in square brackets.
macro_rules! functions {
    ($($parent:ident)::+:) => {};
    ($($parent:ident)::+: const fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty; $($rest:tt)*) => {
        const _: () = {
            const fn _check($($arg: $type),*) -> $output {
                $($parent)::+::$name($($arg),*)
            }
        };
        functions! { $($parent)::+: $($rest)* }
    };
    (
        $($parent:ident)::+:
        fn $name:ident $([$($generics:tt)*])? ($($arg:ident: $type:ty),*) $(-> $output:ty)?
        $(where [$($bounds:tt)*])?;
        $($rest:tt)*
    ) => {
        const _: () = {
            fn _check<$($($generics)*)?>($($arg: $type),*) $(-> $output)? $(where $($bounds)*)? {
                $($parent)::+::$name($($arg),*)
            }
        };
        functions! { $($parent)::+: $($rest)* }
    };
}

pub(crate) use {fields, functions, traits, variants};
