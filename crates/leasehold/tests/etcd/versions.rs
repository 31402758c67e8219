//! Replies that differ between versions of etcd, imitated by a proxy.

use leasehold::Status;
use leasehold_chaos::eventually;
use leasehold_chaos::grpc::Message;
use pollster::block_on;
use prost::encoding::{decode_varint, encode_varint};

use crate::common::{ProxiedServer, keys, wait_for_renewal};
use crate::support::faults::{connect, lock, ms, unlock};
use crate::support::requests::etcd::acquires;
use crate::waiting::runtime;

/// The field numbers of a key's value and lease.
const VALUE: u64 = 5;
const LEASE: u64 = 6;

/// Like etcd 3.7, omits the lease of a key that is read without its value.
fn as_in_3_7(reply: &Message) -> Vec<u8> {
    match reply.method.as_str() {
        "Range" => without_leases(&reply.body, &[2]),
        "Txn" => without_leases(&reply.body, &[3, 1, 2]),
        _ => reply.body.to_vec(),
    }
}

/// Copies a protobuf message. `path` has the field numbers that lead to its keys.
fn without_leases(mut message: &[u8], path: &[u64]) -> Vec<u8> {
    let (mut copy, mut has_value) = (Vec::new(), false);
    while !message.is_empty() {
        let [tag, number] = [(); 2].map(|()| decode_varint(&mut message).unwrap());
        let (field, is_number) = (tag >> 3, tag % 8 == 0);
        has_value |= field == VALUE;
        if path.is_empty() && field == LEASE && !has_value {
            continue;
        }
        encode_varint(tag, &mut copy);
        if is_number {
            encode_varint(number, &mut copy);
            continue;
        }
        let bytes = message.split_off(..usize::try_from(number).unwrap()).unwrap();
        let bytes =
            if path.first() == Some(&field) { without_leases(bytes, &path[1..]) } else { bytes.to_vec() };
        encode_varint(bytes.len() as u64, &mut copy);
        copy.extend(bytes);
    }
    copy
}

#[test]
fn lock_is_renewed_if_reads_without_values_omit_the_lease() {
    let ProxiedServer { server: _server, proxy, locks } = ProxiedServer::start();
    proxy.rewrite(as_in_3_7);
    let guard = lock(&locks.mutex("a").ttl(ms(5_000)));
    wait_for_renewal(&guard);
    assert_eq!(guard.status(), Status::Held);
    unlock(guard);
}

#[test]
fn waiters_are_handed_the_lock_if_reads_without_values_omit_the_lease() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::for_load();
    proxy.rewrite(as_in_3_7);
    let (others, runtime) = (connect(&server.url()), runtime());
    let held = ["a", "b"].map(|name| lock(&others.mutex(name)));
    let (mutex, rw_lock) = (locks.mutex("a"), locks.rw_lock("b"));
    let writer = runtime.spawn(async move { mutex.lock().await });
    let reader = runtime.spawn(async move { rw_lock.read().await });
    eventually("both are queued", || keys(&server, "a").len() + keys(&server, "b").len() == 4);
    proxy.wait_for(2, |message| message.method == "Watch");
    held.into_iter().for_each(unlock);
    let guards = (block_on(writer).unwrap().unwrap(), block_on(reader).unwrap().unwrap());
    assert_eq!(["a", "b"].map(|name| proxy.count(acquires(name))), [1, 1], "no claim is submitted again");
    drop(guards);
}
