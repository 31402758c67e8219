//! Interprets a Lease object as a lock. The holders are read from its annotation and from its `spec`, which
//! client-go also uses. This module does no I/O.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value as Json, json};

use super::annotation::{ANNOTATION, Entry, Id, Sighting, State};
use super::names;
use super::time::{Bounds, MAX_SKEW};
use crate::stores::common::engine::Hold;
use crate::types::{
    ClaimId, Error, Escaped, FencingToken, Holder, LockView, Name, PERIOD_PREFIX, Record, Result, Waiter,
    stable_hash,
};

/// Marks the Leases that Leasehold has created, and so may delete.
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// The longest time that a request to create a Lease may take. Its only precondition is that the Lease is
/// absent. During a longer delay, the name may have been used and cleaned up, so the request's hold and token
/// do not count.
const MAX_CREATION_DELAY: Duration = Duration::from_secs(10);
/// How long an unused Lease is kept. After this time, no acceptable ballot is below the Lease's last token.
const IDLE: Duration = Duration::from_secs(61 * 60);
const IDLE_ON_NODE: Duration = Duration::from_secs(24 * 3600);
/// How long the unused Lease of a note is kept. A note has no token to protect. Its Lease only keeps a
/// delayed creation from bringing back a note that was erased, and an API server gives up a request after a
/// minute.
const IDLE_NOTE: Duration = Duration::from_secs(5 * 60);

#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) name: Name,
    /// The Lease object, or `Null` if the Lease does not exist.
    object: Json,
    pub(crate) state: State,
    pub(crate) foreign: Option<Foreign>,
    /// The holds that have expired, but that the object still has.
    pub(crate) lapsed: Vec<Id>,
}

/// Another program's hold.
#[derive(Clone, Debug)]
pub(crate) struct Foreign {
    identity: String,
    /// When the hold ends by the holder's own clock. That clock may be wrong, so this time never expires a
    /// hold.
    pub(crate) claimed_end: Duration,
    /// Whether the object's annotation has a sighting of this hold.
    pub(crate) is_recorded: bool,
}

fn parse_time(time: &Json) -> Option<Duration> {
    humantime::parse_rfc3339(time.as_str()?).ok()?.duration_since(UNIX_EPOCH).ok()
}

fn transitions(spec: &Json) -> Option<i32> {
    spec["leaseTransitions"].as_i64()?.try_into().ok()
}

fn format_time(time: Duration) -> Json {
    // Times after the year 9999 cannot be formatted.
    let time = time.min(Duration::from_secs(253_402_300_799));
    humantime::format_rfc3339_micros(UNIX_EPOCH + time).to_string().into()
}

impl Lease {
    /// Interprets an object that existed at `now`. `seen` is this process's latest sighting.
    pub(crate) fn parse(name: &Name, object: Json, now: Bounds, seen: Option<&Sighting>) -> Result<Self> {
        let own_name = names::encode(name);
        let mut state = State::of(&object)?.unwrap_or_else(|| State::new(own_name.clone()));
        if state.name != own_name {
            let (lease, other) = (&object["metadata"]["name"], Escaped(state.name.as_bytes()));
            return Err(Error::rejected(format!("the Lease {lease} belongs to the lock {other}"))
                .advise("delete it if it is a copy"));
        }
        // A note has no token to protect, and must survive a restore from a backup, which creates it anew.
        let created = parse_time(&object["metadata"]["creationTimestamp"]).filter(|_| !name.is_note());
        state.holds.retain(|hold| Some(hold.since + MAX_CREATION_DELAY) >= created);
        let (stored, mut foreign) = (state.sighting.take(), None);
        let spec = &object["spec"];
        let identity = spec["holderIdentity"].as_str().unwrap_or_default();
        // An empty identity ends no hold: a manifest writes it too, and so does client-go's late release.
        let is_foreign = !identity.is_empty() && identity != state.identity;
        // client-go counts each takeover, and keeps the count when it steps down.
        let was_foreign = state.transitions.is_some_and(|count| transitions(spec) > Some(count));
        state.holds.iter_mut().for_each(|hold| hold.is_ousted |= is_foreign || was_foreign);
        if is_foreign {
            let fields = ["holderIdentity", "acquireTime", "renewTime", "leaseDurationSeconds"];
            let text = json!([object["metadata"]["uid"], fields.map(|field| &spec[field])]).to_string();
            let is_current = |sighting: &&Sighting| sighting.spec == text;
            let duration = spec["leaseDurationSeconds"].as_u64().map(Duration::from_secs);
            let earlier = stored.iter().chain(seen).filter(is_current).map(|sighting| sighting.until);
            let until = duration.and_then(|span| earlier.chain([now.latest.saturating_add(span)]).min());
            let renewed = parse_time(&spec["renewTime"]).unwrap_or_default();
            foreign = Some(Foreign {
                identity: identity.to_owned(),
                claimed_end: duration.map_or(Duration::MAX, |span| renewed.saturating_add(span)),
                is_recorded: stored.iter().any(|sighting| is_current(&sighting)),
            });
            state.sighting = until.map(|until| Sighting { spec: text, until });
        }
        Ok(Self { name: name.clone(), object, state, foreign, lapsed: Vec::new() })
    }

    /// Drops whatever had ended when the reply with this object got its `date`.
    pub(crate) fn expire(&mut self, date: Duration) {
        let has_ended = |until: Duration| date >= until.saturating_add(MAX_SKEW);
        self.lapsed =
            self.state.holds.extract_if(.., |hold| has_ended(hold.until)).map(|it| it.claim).collect();
        self.state.reservation.take_if(|reservation| date >= reservation.until);
        if self.state.sighting.as_ref().is_some_and(|sighting| has_ended(sighting.until)) {
            self.foreign = None;
        }
    }

    pub(crate) fn exists(&self) -> bool {
        !self.object.is_null()
    }

    /// The claim's hold, unless it is ousted.
    pub(crate) fn find(&self, claim: ClaimId) -> Option<&Entry> {
        self.state.holds.iter().find(|hold| hold.claim.0 == claim && !hold.is_ousted)
    }

    /// Whether a write is needed to show the holds to client-go again, because something has reset the `spec`.
    pub(crate) fn needs_publishing(&self) -> bool {
        let (state, spec) = (&self.state, &self.object["spec"]);
        let renewed = parse_time(&spec["renewTime"]).filter(|time| *time <= state.written);
        let seconds = spec["leaseDurationSeconds"].as_u64().unwrap_or(0);
        let end = Duration::from_secs(renewed.map_or(0, |time| time.as_secs().saturating_add(seconds)));
        let is_named = spec["holderIdentity"] == state.identity.as_str();
        self.foreign.is_none() && state.holds.iter().any(|hold| !is_named || hold.until + MAX_SKEW > end)
    }

    /// The holds, each with the time that it certainly has left.
    pub(crate) fn holds(&self, now: Bounds) -> Vec<Hold> {
        let hold = |entry: &Entry| Hold {
            claim: entry.claim.0,
            mode: entry.mode,
            token: entry.token,
            remaining: entry.until.saturating_sub(now.latest).min(entry.ttl),
            since: entry.since,
            record: entry.record.as_str().into(),
        };
        self.state.holds.iter().map(hold).collect()
    }

    pub(crate) fn foreign_holder(&self, now: Bounds) -> Option<Holder> {
        let identity = self.foreign.as_ref()?.identity.as_bytes();
        Some(Holder {
            remaining: self.state.sighting.as_ref().map(|sighting| sighting.until.saturating_sub(now.latest)),
            foreign: Some(Escaped(&identity[..identity.len().min(100)]).to_string()),
            ..Holder::default()
        })
    }

    pub(crate) fn view(&self, now: Bounds) -> LockView {
        let own = || self.holds(now).iter().map(Hold::view).collect();
        let holders = self.foreign_holder(now).map_or_else(own, |holder| vec![holder]);
        LockView {
            last_token: (self.state.last_token > 0).then_some(FencingToken::new(self.state.last_token)),
            now_unix_micros: self.state.written.clamp(now.earliest, now.latest).as_micros().try_into().ok(),
            ..LockView::free(self.name.clone()).with_holders(holders)
        }
    }

    /// The waiter that has reserved the lock. The Lease has nothing but its id.
    pub(crate) fn reserver(&self) -> Option<Waiter> {
        self.state.reservation.map(|reservation| Waiter::new(reservation.claim.0, None, None))
    }

    /// Whether no other claim can be granted, whatever its mode.
    pub(crate) fn is_closed(&self) -> bool {
        self.foreign.is_some() || self.state.holds.iter().any(|hold| hold.mode.is_exclusive())
    }

    /// A digest of what keeps a waiter out. Renewals do not change it.
    pub(crate) fn obstacles(&self) -> u64 {
        let claims = self.state.holds.iter().map(|hold| hold.claim);
        let claims = claims.chain(self.state.reservation.map(|reservation| reservation.claim));
        let bytes: Vec<u8> = claims.flat_map(|claim| *claim.0.as_bytes()).collect();
        stable_hash(&[self.foreign.is_some().into(), self.state.reservation.is_some().into()], &bytes)
    }

    /// The server's time at which `waiter` must resend its claim, unless the object changes.
    pub(crate) fn next_change(&self, waiter: ClaimId) -> Option<Duration> {
        let foreign = self.foreign.as_ref().and(self.state.sighting.as_ref()).map(|sighting| sighting.until);
        // Ignore our holds while another program has the Lease. The watch events for that program's writes
        // still contain the holds that had expired when it took over.
        let own = self.state.holds.iter().filter(|_| self.foreign.is_none());
        let ends = own.map(|hold| hold.until).chain(foreign);
        let reserved = self.state.reservation.map(|it| if it.claim.0 == waiter { it.due } else { it.until });
        ends.map(|until| until.saturating_add(MAX_SKEW)).chain(reserved).min()
    }

    /// Returns how long the Lease must be kept after its last write.
    fn idle_time(&self) -> Duration {
        match (self.name.note_parts(), self.state.on_node) {
            (None, false) => IDLE,
            (Some(_), false) => IDLE_NOTE,
            // A quorum orders the versions of a note by their tokens. A tick that is long over gets no new
            // version, so its token need not be kept.
            (Some((kind, _)), true) if kind.starts_with(PERIOD_PREFIX) && !self.lapsed.is_empty() => {
                IDLE_NOTE
            }
            (_, true) => IDLE_ON_NODE,
        }
    }

    /// Returns the preconditions for deleting the Lease, or `None` if the Lease must be kept.
    pub(crate) fn garbage(&self, date: Duration) -> Option<Json> {
        let (state, metadata) = (&self.state, &self.object["metadata"]);
        let used = state.written.max(Duration::from_micros(state.last_token));
        let is_idle = date >= used + self.idle_time();
        let is_ours = metadata["labels"][MANAGED_BY] == "leasehold" && metadata["finalizers"].is_null();
        (is_idle && is_ours && state.holds.is_empty() && self.foreign.is_none())
            .then(|| json!({ "uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"] }))
    }

    /// Returns the object to write, which keeps the fields of other programs, the `uid` and the
    /// `resourceVersion`. Without the `uid`, a late write would re-create a deleted Lease.
    pub(crate) fn into_object(mut self, now: Bounds) -> Result<Json> {
        if !self.exists() {
            self.object = json!({
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": { "name": names::object_name(&self.name), "labels": { MANAGED_BY: "leasehold" } },
            });
        }
        if self.foreign.is_none() {
            self.state.sighting = None;
            self.publish(now);
        }
        self.state.written = self.state.written.max(now.earliest);
        let text = serde_json::to_string(&self.state)
            .map_err(|error| Error::invalid("the lock's state cannot be encoded").caused_by(error))?;
        let metadata = object_at(&mut self.object, "metadata");
        object_at(metadata, "annotations")[ANNOTATION] = text.into();
        // The server keeps the `managedFields` if a write leaves them out.
        metadata.as_object_mut().map(|fields| fields.remove("managedFields"));
        Ok(self.object)
    }

    /// Shows the holds in the `spec`.
    ///
    /// client-go counts `leaseDurationSeconds` from when it first sees the `spec` with the same whole second
    /// of `renewTime`. It cannot start counting before that second begins, so that second plus
    /// `leaseDurationSeconds` must not be before the end of any hold.
    fn publish(&mut self, now: Bounds) {
        let (holds, spec) = (&self.state.holds, object_at(&mut self.object, "spec"));
        let identity = holds.first().map_or_default(|first| identity(first, holds.len() - 1));
        if let Some(until) = holds.iter().map(|hold| hold.until).max() {
            let seconds = ((until + MAX_SKEW).as_secs() + 1).saturating_sub(now.earliest.as_secs());
            spec["leaseDurationSeconds"] = i32::try_from(seconds.max(1)).unwrap_or(i32::MAX).into();
            spec["renewTime"] = format_time(now.earliest);
            spec["acquireTime"] = format_time(holds[0].since);
            // If `leaseTransitions` was reset, continue from the count in our annotation.
            let count = transitions(spec).max(self.state.transitions);
            let step = i32::from(identity != self.state.identity);
            self.state.transitions = Some(count.map_or(0, |count| count.saturating_add(step)));
            spec["leaseTransitions"] = self.state.transitions.into();
        }
        spec["holderIdentity"] = identity.as_str().into();
        self.state.identity = identity;
    }
}

/// Returns the field `key` of `parent`, after setting it to an empty object if it is not an object.
fn object_at<'a>(parent: &'a mut Json, key: &str) -> &'a mut Json {
    if !parent[key].is_object() {
        parent[key] = json!({});
    }
    &mut parent[key]
}

/// Returns the `holderIdentity`, which `kubectl get lease` shows. No other program uses such an identity, so
/// none takes the Lease for its own.
fn identity(first: &Entry, others: usize) -> String {
    let Record { host, pid, .. } = Record::decode(first.record.as_bytes()).unwrap_or_default();
    let more = if others == 0 { String::new() } else { format!("+{others}") };
    format!("leasehold/{}:{pid}{more}", Escaped(host.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Mode;

    #[test]
    fn hold_outlasts_its_deadline_by_the_allowed_skew() {
        let (since, until) = (Duration::ZERO, Duration::from_secs(10));
        let now = Bounds { earliest: since, latest: since };
        let mut lease = Lease::parse(&Name::new("a").unwrap(), Json::Null, now, None).unwrap();
        let (claim, token) = (Id(ClaimId::from_bytes([1; 16])), FencingToken::new(1));
        let record = String::new();
        lease.state.holds.push(Entry {
            claim,
            mode: Mode::Exclusive,
            token,
            since,
            ttl: until,
            until,
            record,
            is_ousted: false,
        });
        lease.expire(Duration::from_millis(10_499));
        assert!(lease.is_closed());
        lease.expire(Duration::from_millis(10_500));
        assert!(!lease.is_closed() && lease.lapsed == [claim]);
    }

    #[test]
    fn node_keeps_the_token_of_every_note_but_an_expired_tick() {
        let now = Bounds { earliest: Duration::ZERO, latest: Duration::ZERO };
        for (kind, has_expired, idle) in [
            ("once:period:cron:60", true, IDLE_NOTE),
            ("once:period:cron:60", false, IDLE_ON_NODE),
            ("once:key:v8", true, IDLE_ON_NODE),
        ] {
            let name = Name::of_note(kind, &Name::new("a").unwrap()).unwrap();
            let mut lease = Lease::parse(&name, Json::Null, now, None).unwrap();
            lease.state.on_node = true;
            lease.lapsed.extend(has_expired.then_some(Id(ClaimId::from_bytes([1; 16]))));
            assert_eq!(lease.idle_time(), idle, "{kind}, {has_expired}");
        }
    }
}
