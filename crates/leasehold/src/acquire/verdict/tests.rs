use Fact::{FailedRelease, Failure, Grace, Outage, SlowRelease, Unanswered, Unwithdrawn};
use Place::{Process, Store, StoreAfterLocalQueue};

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fact {
    Failure,
    Grace,
    Outage,
    FailedRelease,
    SlowRelease,
    Unanswered,
    /// A slow release has kept a queued waiter from withdrawing.
    Unwithdrawn,
}

impl Fact {
    fn error(self) -> Error {
        let error = Error::unavailable(format!("{self:?}"));
        if matches!(self, SlowRelease | Unanswered | Unwithdrawn) { error.cut_short() } else { error }
    }
}

const BUSY: Option<Fact> = None;

#[test]
fn result_of_each_case() {
    #[rustfmt::skip]
    let cases: &[(Place, &[Fact], Option<Fact>)] = &[
        (Store,                &[],                            BUSY),
        (Store,                &[Failure],                     Some(Failure)),
        (Store,                &[Failure, Grace, Outage],      Some(Failure)),
        (Store,                &[Failure, SlowRelease],        Some(Failure)),
        (Store,                &[Grace],                       BUSY),
        (Store,                &[Outage],                      Some(Outage)),
        (Store,                &[Outage, FailedRelease],       Some(Outage)),
        (Store,                &[Outage, Unanswered],          Some(Outage)),
        (Store,                &[FailedRelease],               Some(FailedRelease)),
        (Store,                &[SlowRelease],                 Some(SlowRelease)),
        (Store,                &[SlowRelease, Unanswered],     Some(SlowRelease)),
        (Store,                &[Unanswered],                  Some(Unanswered)),
        (Store,                &[Unanswered, Grace],           Some(Unanswered)),
        (Store,                &[Unwithdrawn],                 Some(Unwithdrawn)),
        (StoreAfterLocalQueue, &[],                            BUSY),
        (StoreAfterLocalQueue, &[Grace],                       BUSY),
        (StoreAfterLocalQueue, &[Failure, Unanswered],         Some(Failure)),
        (StoreAfterLocalQueue, &[Outage, Unanswered],          Some(Outage)),
        (StoreAfterLocalQueue, &[FailedRelease, Unanswered],   Some(FailedRelease)),
        (StoreAfterLocalQueue, &[SlowRelease],                 BUSY),
        (StoreAfterLocalQueue, &[SlowRelease, Grace],          Some(SlowRelease)),
        (StoreAfterLocalQueue, &[Unanswered],                  BUSY),
        (StoreAfterLocalQueue, &[Unanswered, Grace],           Some(Unanswered)),
        (StoreAfterLocalQueue, &[Unwithdrawn],                 BUSY),
        (Process,              &[],                            BUSY),
        (Process,              &[Grace],                       Some(Grace)),
        (Process,              &[Grace, Outage, Failure],      Some(Grace)),
        (Process,              &[Grace, Unanswered],           Some(Grace)),
        (Process,              &[Outage, Failure],             Some(Outage)),
        (Process,              &[Outage, Unanswered],          Some(Outage)),
        (Process,              &[Failure],                     Some(Failure)),
        (Process,              &[Unanswered],                  Some(Unanswered)),
    ];
    for case @ &(place, facts, expected) in cases {
        let error = |fact: Fact| facts.contains(&fact).then(|| fact.error());
        let seen = Seen {
            place,
            failure: error(Failure).or(error(Unwithdrawn)),
            grace: error(Grace),
            outage: error(Outage),
            unreleased: error(FailedRelease).or(error(SlowRelease)),
            unanswered: error(Unanswered),
            holder: None,
        };
        let reported = decide::<()>(seen).err().map(|error| error.to_string());
        assert_eq!(reported, expected.map(|fact| fact.error().to_string()), "{case:?}");
    }
}
