//! A lock is taken from whoever holds it, by somebody else's hand, at a majority.
//!
//! First a look: what each node has. Then, at once at all nodes that answered: where the claim has the lock it is revoked, exactly the
//! grant that was seen; where nobody has it the revoker's claim is presented. In the end the claim is forbidden there, so that no late
//! presentation of it fills up a majority anew. `docs/stores/quorum.md` says why that is enough.

use std::sync::Arc;
use std::time::Duration;

use super::Shared;
use super::attempt::node_id;
use super::node::Node;
use super::race::{Call, Race};
use crate::clock::{self, Instant};
use crate::store::{check_ttl, drift};
use crate::types::{
    Acquired, Claim, ClaimId, Error, ErrorKind, FencingToken, Held, Holder, LockView, Name, Query, Result,
    Revoked,
};

/// How long a node is told later that the revoked claim is forbidden.
const FORBIDDEN: Duration = Duration::from_secs(60);

/// What a node has, as the revoker saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// The claim to be revoked, with this token.
    Theirs(Option<FencingToken>),
    /// The revoker's claim: its answer was lost.
    Mine,
    /// Another claim; `None` for a foreign holder.
    Other(Option<ClaimId>),
    Free,
}

impl Seen {
    fn of(holder: Option<&Holder>, id: ClaimId, by: ClaimId) -> Self {
        match holder {
            None => Self::Free,
            Some(holder) if holder.id == Some(by) => Self::Mine,
            Some(holder) if holder.id == Some(id) => Self::Theirs(holder.token),
            Some(holder) => Self::Other(holder.id),
        }
    }
}

/// What the look comes to.
#[derive(Debug, PartialEq, Eq)]
enum Judgment {
    GoOn,
    Answer(Revoked),
    /// So many nodes could be taken, and are too few.
    TooFew(usize),
}

/// Judges what the nodes that answered have, of so many.
fn judge(seen: &[Seen], nodes: usize, majority: usize, expected: Option<FencingToken>) -> Judgment {
    let count = |is: &dyn Fn(&Seen) -> bool| seen.iter().filter(|seen| is(seen)).count();
    let theirs = count(&|seen| matches!(seen, Seen::Theirs(_)));
    let mine = count(&|seen| *seen == Seen::Mine);
    let free = count(&|seen| *seen == Seen::Free);
    let silent = nodes - seen.len();
    if theirs + mine == 0 || theirs + mine + silent < majority {
        // No majority can have it for that claim.
        let others = seen.iter().filter(|seen| matches!(seen, Seen::Other(_)));
        let is_held = others.clone().any(|other| count(&|seen| seen == other) >= majority);
        return Judgment::Answer(if is_held { Revoked::HeldByOther } else { Revoked::NotHeld });
    }
    if mine == 0 && expected.is_some() && expected != usual_token(seen) {
        return Judgment::Answer(Revoked::HeldByOther);
    }
    let takeable = theirs + mine + free;
    if takeable < majority { Judgment::TooFew(takeable) } else { Judgment::GoOn }
}

/// The token that most of them have, as people are told it: of two that are as common the larger one.
fn usual_token(seen: &[Seen]) -> Option<FencingToken> {
    let token = |seen: &Seen| if let Seen::Theirs(token) = seen { *token } else { None };
    let tokens: Vec<FencingToken> = seen.iter().filter_map(token).collect();
    let count = |token: &FencingToken| tokens.iter().filter(|other| *other == token).count();
    tokens.iter().max_by_key(|token| (count(token), token.get())).copied()
}

/// What the nodes said to the revocation.
#[derive(Debug, Default)]
struct Count {
    /// How long the revoker's claim has it, at each node that gave it to it.
    left: Vec<Duration>,
    not_held: usize,
    by_other: usize,
    failed: Vec<String>,
}

impl Count {
    fn note(&mut self, node: &Node, answer: Result<Revoked>) {
        match answer {
            Ok(Revoked::Revoked(left)) => self.left.push(left),
            Ok(Revoked::NotHeld) => self.not_held += 1,
            Ok(Revoked::HeldByOther) => self.by_other += 1,
            Err(error) => self.failed.push(format!("{}: {error}", node.location())),
        }
    }

    /// `asked` nodes were asked, for a claim of this TTL, so long ago.
    fn verdict(mut self, asked: usize, majority: usize, ttl: Duration, elapsed: Duration) -> Result<Revoked> {
        self.left.sort_unstable_by(|a, b| b.cmp(a));
        if let Some(left) = self.left.get(majority - 1) {
            return Ok(Revoked::Revoked(left.saturating_sub(elapsed).saturating_sub(drift(ttl))));
        }
        if self.not_held + self.by_other == asked {
            // Nothing was touched: it changed hands since the look.
            let is_other = self.by_other > self.not_held;
            return Ok(if is_other { Revoked::HeldByOther } else { Revoked::NotHeld });
        }
        let what = format!(
            "it was taken at {} of {asked} nodes, {majority} are needed; {}",
            self.left.len(),
            self.failed.join("; ")
        );
        Err(Error::new(ErrorKind::Unknown, what).advise("look who holds it, and try again"))
    }
}

impl Shared {
    /// Revokes; see [`Store::revoke`](crate::store::Store::revoke).
    pub(super) async fn revoke(self: &Arc<Self>, held: &Held, by: &Claim) -> Result<Revoked> {
        check_ttl(&self.guarantees(), by.ttl)?;
        let id = node_id(held.id, held.session);
        let views = self.look(&held.name).await?;
        let of = |view: &Option<LockView>| {
            Seen::of(view.as_ref().and_then(|view| view.holder.as_ref()), id, by.id)
        };
        let seen: Vec<Seen> = views.iter().map(|(_, view)| of(view)).collect();
        match judge(&seen, self.nodes.len(), self.majority, held.token) {
            Judgment::GoOn => {}
            Judgment::Answer(answer) => return Ok(answer),
            Judgment::TooFew(count) => {
                let what = format!("{count} of {} nodes could be taken from it", self.nodes.len());
                let what = format!("{what}, {} are needed: nothing was done", self.majority);
                return Err(Error::new(ErrorKind::Unavailable, what));
            }
        }
        let last = views.iter().filter_map(|(_, view)| view.as_ref()?.last_token).max();
        let ballot = self.ballots.next().get().max(last.map_or(0, |last| last.get() + 1));
        let by = by.clone().with_queue(false).with_ballot(FencingToken::new(ballot));
        let there = Held { id, session: 0, suspect: false, waiting: false, ..held.clone() };
        let started = clock::now();
        let part = views.iter().zip(&seen).filter(|(_, seen)| !matches!(seen, Seen::Other(_)));
        let calls: Vec<_> =
            part.map(|((index, _), seen)| revoke_at(&self.nodes[*index], *seen, &there, &by)).collect();
        let (asked, mut count) = (calls.len(), Count::default());
        for (index, answer) in self.gather(calls, started).await {
            count.note(&self.nodes[index], answer);
        }
        count.verdict(asked, self.majority, by.ttl, clock::now().since(started))
    }

    /// What each node that answers has under this name.
    async fn look(self: &Arc<Self>, name: &Name) -> Result<Vec<(usize, Option<LockView>)>> {
        let query = Query::One(name.clone());
        let calls = self.to_be_asked().into_iter().map(|index| {
            let (node, query) = (self.nodes[index].clone(), query.clone());
            Call::new(&self.nodes[index], async move { node.inspect(&query).await })
        });
        let (mut views, mut failed) = (Vec::new(), Vec::new());
        for (index, page) in self.gather(calls.collect(), clock::now()).await {
            match page {
                Ok(page) => views.push((index, page.items.into_iter().next())),
                Err(error) => failed.push(format!("{}: {error}", self.nodes[index].location())),
            }
        }
        if views.len() >= self.majority {
            return Ok(views);
        }
        let what = format!(
            "{} of {} nodes answered, {} are needed to tell who holds it; {}",
            views.len(),
            self.nodes.len(),
            self.majority,
            failed.join("; ")
        );
        Err(Error::new(ErrorKind::Unavailable, what))
    }

    /// The answers to these calls: all, unless some take longer than a node may, once a majority has done it.
    async fn gather<T: Send + 'static>(
        self: &Arc<Self>,
        calls: Vec<Call<Result<T>>>,
        started: Instant,
    ) -> Vec<(usize, Result<T>)> {
        let (usual, longest) = (started.plus(self.timeout), started.plus(super::NEEDED_NODE_TIMEOUT));
        let mut race = Race::new(calls, &self.runtime, usual);
        let mut answers: Vec<(usize, Result<T>)> = Vec::new();
        loop {
            let is_enough = answers.iter().filter(|(_, answer)| answer.is_ok()).count() >= self.majority;
            match race.next_before(if is_enough { usual } else { longest }).await {
                Some(answer) => answers.push(answer),
                None => return answers,
            }
        }
    }
}

/// Has one node give the lock to the revoker's claim, and then forbids the revoked one there.
fn revoke_at(node: &Arc<Node>, seen: Seen, held: &Held, by: &Claim) -> Call<Result<Revoked>> {
    let (there, held, by) = (node.clone(), held.clone(), by.clone());
    Call::new(node, async move {
        let answer = match seen {
            Seen::Free => match there.acquire(&by).await {
                Ok(Acquired::Granted(grant)) => Ok(Revoked::Revoked(grant.ttl)),
                Ok(Acquired::Busy(_) | Acquired::Queued(_)) => Ok(Revoked::HeldByOther),
                Err(error) => Err(error),
            },
            Seen::Theirs(token) => there.revoke(&Held { token, ..held.clone() }, &by).await,
            Seen::Mine | Seen::Other(_) => there.revoke(&held, &by).await,
        };
        if matches!(answer, Ok(Revoked::Revoked(_))) {
            let forbidden = Held { suspect: true, ..held };
            if there.release(&forbidden).await.is_err() {
                there.tell_later(forbidden, clock::now().plus(FORBIDDEN));
            }
        }
        answer
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn theirs(number: u64) -> Seen {
        Seen::Theirs(Some(FencingToken::new(number)))
    }

    fn other(id: u8) -> Seen {
        Seen::Other(Some(ClaimId::from_bytes([id; 16])))
    }

    #[test]
    fn only_the_hold_that_was_meant_is_touched() {
        use Judgment::{Answer, GoOn, TooFew};
        let (mine, free) = (Seen::Mine, Seen::Free);
        for (seen, judgment) in [
            (vec![theirs(7); 5], GoOn),
            (vec![theirs(7), theirs(7), theirs(7), free, free], GoOn),
            // Late grants with tokens of their own.
            (vec![theirs(7), theirs(7), theirs(7), theirs(9), theirs(9)], GoOn),
            (vec![theirs(6); 5], Answer(Revoked::HeldByOther)),
            (vec![theirs(7), theirs(6), theirs(6), theirs(6)], Answer(Revoked::HeldByOther)),
            // Two nodes are silent, and may have it.
            (vec![theirs(7), free, free], GoOn),
            (vec![theirs(7), theirs(7), other(1)], TooFew(2)),
            (vec![theirs(7), theirs(7), free, free, other(1)], Answer(Revoked::NotHeld)),
            (vec![theirs(7), theirs(7), other(1), other(1), other(1)], Answer(Revoked::HeldByOther)),
            (vec![other(1), other(1), other(2), other(2), free], Answer(Revoked::NotHeld)),
            (vec![free; 3], Answer(Revoked::NotHeld)),
            // An answer that was lost half way.
            (vec![mine, mine, theirs(7), theirs(7), free], GoOn),
            (vec![mine; 5], GoOn),
            (vec![mine, free, free, free, free], Answer(Revoked::NotHeld)),
        ] {
            assert_eq!(judge(&seen, 5, 3, Some(FencingToken::new(7))), judgment, "{seen:?}");
        }
        assert_eq!(judge(&[theirs(6); 5], 5, 3, None), GoOn, "whatever its token is");
    }

    #[test]
    fn it_is_revoked_when_a_majority_has_the_revokers_claim() {
        let second = Duration::from_secs(1);
        let verdict = |left: &[u64], not_held, by_other, failed: usize| {
            let left: Vec<Duration> = left.iter().map(|seconds| Duration::from_secs(*seconds)).collect();
            let asked = left.len() + not_held + by_other + failed;
            let failed = vec![String::from("no answer"); failed];
            Count { left, not_held, by_other, failed }.verdict(asked, 3, 10 * second, second)
        };
        let Ok(Revoked::Revoked(left)) = verdict(&[5, 9, 7, 6], 0, 1, 0) else { panic!("three have it") };
        assert!(
            left < 5 * second && left > 4 * second,
            "for as long as three have it, less the drift: {left:?}"
        );
        assert_eq!(verdict(&[], 3, 2, 0).unwrap(), Revoked::NotHeld);
        assert_eq!(verdict(&[], 2, 3, 0).unwrap(), Revoked::HeldByOther);
        for error in [verdict(&[5, 5], 0, 0, 1), verdict(&[5, 5], 3, 0, 0), verdict(&[], 2, 0, 1)] {
            assert_eq!(error.unwrap_err().kind(), ErrorKind::Unknown);
        }
    }
}
