//! Lock and unlock on one thread, without a runtime.

use std::time::{Duration, Instant};

use leasehold::Released;

use crate::cycles::Round;
use crate::raw::{self, Commands};

pub(crate) fn serve(library: &str, url: &str, ttl: Duration) {
    match library {
        "leasehold" => {
            let locks = leasehold::blocking::connect(url).unwrap();
            serve_cycles(|name| {
                let guard = locks.mutex(name).ttl(ttl).lock().unwrap();
                assert_eq!(guard.unlock().unwrap(), Released::Released);
            });
        }
        "raw" | "raw-token" => {
            let mut connection = raw::client(url).get_connection().unwrap();
            let commands = Commands::load(url, ttl, library == "raw-token");
            serve_cycles(|name| {
                let value = raw::fresh_value();
                assert!(commands.acquire(name, &value).query::<bool>(&mut connection).unwrap());
                assert!(commands.release(name, &value).query::<bool>(&mut connection).unwrap());
            });
        }
        _ => panic!("{library} has no blocking mode"),
    }
}

fn serve_cycles(mut cycle: impl FnMut(&str)) {
    crate::reply_to_requests(|request| {
        let ["cycle", name, "1", bounds @ ..] = request else { panic!("unknown request {request:?}") };
        let (round, mut times) = (Round::start(bounds), Vec::new());
        loop {
            let began = Instant::now();
            cycle(name);
            if round.record(&mut times, began) {
                return round.summary(times);
            }
        }
    });
}
