//! The one return type of the crate `leasehold` that edition 2024 cannot express.
#![no_std]

/// `impl Future<Output = T>` that captures a method's type parameters, but not the lifetime of `&self`.
///
/// Edition 2021 does that by default. Edition 2024 needs `use<T, W>`, and so a name for the type of each `impl Trait`
/// argument. That further type parameter would break every caller that writes `mutex.run::<T>(..)`.
#[macro_export]
macro_rules! owned_future {
    ($output:ty) => { impl ::core::future::Future<Output = $output> };
}
