//! The report as a Redis key, with a second key for the newest token that wrote it.

use leasehold::FencingToken;
use leasehold::fence::{Refused, StaleToken};
use leasehold::stores::redis::FENCED_SET;
use redis::{Commands as _, Connection, Script, Value};

use super::Outcome;

// The hash tag puts both keys in the same cluster slot.
const DATA: &str = "{leasehold-example}:report";
const TOKEN: &str = "{leasehold-example}:report:token";

pub(crate) struct Key(Connection);

impl Key {
    pub(crate) fn connect(url: &str) -> Outcome<Self> {
        Ok(Self(redis::Client::open(url)?.get_connection()?))
    }

    /// Writes unless a later holder has. Any Redis client can run this script.
    pub(crate) fn write(&mut self, text: &str, token: FencingToken) -> Outcome<Result<(), Refused>> {
        let script = Script::new(FENCED_SET);
        let reply = script.key(DATA).key(TOKEN).arg(token.get()).arg(text).invoke(&mut self.0)?;
        match reply {
            Value::Int(1) => Ok(Ok(())),
            newest => {
                let newest = FencingToken::new(redis::from_redis_value(newest)?);
                Ok(Err(StaleToken { presented: token, newest }.into()))
            }
        }
    }

    pub(crate) fn write_unfenced(&mut self, text: &str) -> Outcome {
        Ok(self.0.set::<_, _, ()>(DATA, text)?)
    }

    pub(crate) fn read(&mut self) -> Outcome<String> {
        Ok(self.0.get(DATA)?)
    }

    pub(crate) fn remove(&mut self) -> Outcome {
        Ok(self.0.del::<_, ()>((DATA, TOKEN))?)
    }
}
