//! Valid values round-trip, and other input is rejected or parsed to a valid value.

use super::arbitrary::{check, claim_id, is_printable, mode, mutated, mutated_text, record, text, token};
use super::{
    Escaped, FencingToken, Handle, MAX_NAME_BYTES, MAX_OWNER_BYTES, MAX_PERMITS, Mode, Name, Owner, Record,
    stable_hash,
};

fn is_grantable(mode: Mode) -> bool {
    !matches!(mode, Mode::Permit { count, of } if count == 0 || count > of || of > MAX_PERMITS)
}

#[test]
fn arbitrary_name_is_kept_exactly_or_rejected() {
    check(2_000, |random| {
        let start = random.choice(["a", "leasehold:", &"x".repeat(MAX_NAME_BYTES)]).unwrap().to_owned();
        let bytes = mutated(random, start);
        let is_valid = (1..=MAX_NAME_BYTES).contains(&bytes.len()) && !bytes.starts_with(b"leasehold:");
        match Name::new(&bytes) {
            Ok(name) => assert!(is_valid && name.as_bytes() == bytes && is_printable(&name.to_string())),
            Err(error) => assert!(!is_valid && is_printable(&error.to_string()), "{error:?}"),
        }
    });
}

/// The inverse of [`Escaped`], for bytes without a backslash.
fn unescaped(text: &str) -> Vec<u8> {
    let mut parts = text.split('\\');
    let mut bytes = parts.next().unwrap().as_bytes().to_vec();
    for part in parts {
        if let Some((code, rest)) = part.strip_prefix("u{").and_then(|part| part.split_once('}')) {
            let character = char::from_u32(u32::from_str_radix(code, 16).unwrap()).unwrap();
            bytes.extend(format!("{character}{rest}").bytes());
        } else {
            bytes.push(u8::from_str_radix(&part[1..3], 16).unwrap());
            bytes.extend(part[3..].bytes());
        }
    }
    bytes
}

#[test]
fn escaped_bytes_are_printable_and_lose_nothing() {
    check(3_000, |random| {
        let text = text(random);
        let mut bytes = mutated(random, text);
        bytes.retain(|byte| *byte != b'\\');
        let shown = Escaped(&bytes).to_string();
        assert!(is_printable(&shown), "{shown:?}");
        assert_eq!(unescaped(&shown), bytes, "{shown}");
    });
}

#[test]
fn owner_round_trips_and_is_always_short_and_printable() {
    check(2_000, |random| {
        let owner = Owner::labelled(&text(random).repeat(random.usize(..5)), claim_id(random));
        assert_eq!(Owner::existing(&owner.to_string()).as_ref(), Ok(&owner));
        let text = mutated_text(random, owner.as_str());
        match Owner::existing(&text) {
            Ok(owner) => {
                assert_eq!(owner.as_str(), text);
                assert!((1..=MAX_OWNER_BYTES).contains(&text.len()) && is_printable(&text), "{text:?}");
            }
            Err(error) => assert!(is_printable(&error.to_string()), "{error:?}"),
        }
    });
}

#[test]
fn mode_round_trips_and_is_always_grantable() {
    check(5_000, |random| {
        let mode = mode(random);
        assert_eq!(Mode::decode(&mode.encode()), Some(mode));
        let text = mutated_text(random, &mode.encode());
        assert!(Mode::decode(&text).is_none_or(is_grantable), "{text}");
    });
}

#[test]
fn handle_round_trips_and_is_validated_even_with_a_correct_checksum() {
    check(3_000, |random| {
        let name = [text(random).as_bytes(), &[random.u8(..)]].concat();
        let handle = Handle::new(Name::new(name).unwrap(), claim_id(random), token(random));
        let claimed = if random.bool() { handle.fencing_token() } else { token(random) };
        let handle = handle.with_claim_token(claimed).with_mode(mode(random)).suspect(random.bool());
        let text = handle.to_string();
        assert_eq!(text.parse(), Ok(handle));
        let damaged = mutated_text(random, &text);
        assert!(damaged == text || damaged.parse::<Handle>().is_err(), "{damaged}");

        let payload = mutated_text(random, text.rsplit_once('.').unwrap().0);
        let forged = format!("{payload}.{:08x}", stable_hash(b"handle", payload.as_bytes()) >> 32);
        if let Ok(handle) = forged.parse::<Handle>() {
            assert_eq!(handle.to_string(), forged);
            let largest = handle.fencing_token().max(handle.held().token.unwrap());
            assert!(largest.get() <= FencingToken::MAX && is_grantable(handle.held().mode), "{forged}");
        }
    });
}

#[test]
fn record_round_trips_on_one_line() {
    check(2_000, |random| {
        let record = record(random);
        let damaged = Record::decode(&mutated(random, record.encode()));
        for record in damaged.into_iter().chain([record]) {
            let text = record.encode();
            assert!(!text.contains(['\n', '\r', '\0']), "{text:?}");
            assert_eq!(Record::decode(text.as_bytes()), Some(record));
        }
    });
}
