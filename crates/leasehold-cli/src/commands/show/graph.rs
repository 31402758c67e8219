//! Builds and draws the wait-for graph of `leasehold show --graph`.
//!
//! A node is an owner with all its claims, or a single claim without an owner. A single claim cannot both
//! wait and hold, so cycles consist only of owners.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;

use leasehold::admin::{Holder, LockView, Record, Waiter};
use leasehold::store::Name;
use leasehold::{FencingToken, Mode};
use serde_json::{Value, json};

use crate::output::json;
use crate::output::style::{BAD, DIM, WARN, styled};
use crate::output::text::{self, escaped};

/// Deeper trees are truncated: they are unreadable, and the data is untrusted.
const MAX_DEPTH: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct Graph {
    nodes: Vec<Node>,
    locks: Vec<Lock>,
}

#[derive(Debug)]
struct Node {
    /// Identifies the owner or claim.
    id: String,
    who: String,
    record: Record,
    /// The contended locks that it holds, each with its index among the holders.
    holds: Vec<(usize, usize)>,
    /// The locks that it waits for, each with its index in the queue.
    waits: Vec<(usize, usize)>,
    in_cycle: bool,
}

#[derive(Debug)]
struct Lock {
    name: Name,
    /// Never empty: a free lock has a placeholder.
    holders: Vec<Hold>,
    queue: Vec<Edge>,
    /// The last line of a queue that the store has cut off.
    unlisted: Option<String>,
    /// Waiters from this index on can never be granted the lock.
    first_blocked: usize,
}

#[derive(Debug)]
struct Hold {
    node: usize,
    record: Record,
    mode: Mode,
    token: Option<FencingToken>,
}

impl Hold {
    fn describe(&self) -> String {
        let token = self.token.map_or_else(String::new, |token| format!(", token {token}"));
        format!("{}{}{token}", detail(&self.record), text::mode_suffix(self.mode))
    }
}

#[derive(Debug)]
struct Edge {
    node: usize,
    waiter: Waiter,
    waited: Option<std::time::Duration>,
    in_cycle: bool,
}

impl Graph {
    /// Builds the graph of the locks that have waiters.
    pub(crate) fn new(views: &[LockView]) -> Self {
        let mut graph = Self::default();
        let mut known = HashMap::new();
        for view in views.iter().filter(|view| !view.queue.is_empty()) {
            let at = graph.locks.len();
            let mut holders = Vec::new();
            for holder in [view.holder.as_ref()].into_iter().chain(view.other_holders.iter().map(Some)) {
                let (id, who, record) = holder_node(&view.name, holder, holders.len());
                let node = graph.node(&mut known, id, who, record.clone());
                graph.nodes[node].holds.push((at, holders.len()));
                let (mode, token) = holder.map_or_default(|holder| (holder.mode, holder.token));
                holders.push(Hold { node, record, mode, token });
            }
            let queue = view.queue.iter().map(|waiter| {
                let record = waiter.record.clone().unwrap_or_default();
                let id = node_id(&record, || format!("claim:{}", waiter.id));
                Edge {
                    node: graph.node(&mut known, id, text::waiter(waiter), record),
                    waiter: waiter.clone(),
                    waited: text::age(waiter.since_unix_micros, view),
                    in_cycle: false,
                }
            });
            let queue: Vec<_> = queue.collect();
            for (index, wait) in queue.iter().enumerate() {
                graph.nodes[wait.node].waits.push((at, index));
            }
            let unlisted = text::unlisted_waiters(view);
            graph.locks.push(Lock { name: view.name.clone(), holders, queue, unlisted, first_blocked: 0 });
        }
        graph.find_blocked();
        graph.mark_cycles();
        graph
    }

    fn node(&mut self, known: &mut HashMap<String, usize>, id: String, who: String, record: Record) -> usize {
        *known.entry(id.clone()).or_insert_with(|| {
            self.nodes.push(Node { id, who, record, holds: Vec::new(), waits: Vec::new(), in_cycle: false });
            self.nodes.len() - 1
        })
    }

    /// Starts with every wait blocked, and clears those that fit once all unblocked holders have released. A
    /// cycle alone proves nothing for a semaphore, because any other holder can free a permit.
    fn find_blocked(&mut self) {
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            for at in 0..self.locks.len() {
                let Lock { holders, queue, .. } = &self.locks[at];
                let stuck = holders.iter().filter(|hold| self.blocked_on(hold.node).next().is_some());
                let stuck: Vec<_> = stuck.map(|hold| hold.mode).collect();
                let served =
                    queue.iter().take_while(|wait| wait.waiter.mode.can_join(stuck.iter().copied())).count();
                has_changed |= std::mem::replace(&mut self.locks[at].first_blocked, served) != served;
            }
        }
    }

    /// The locks that `node` waits for in vain.
    fn blocked_on(&self, node: usize) -> impl Iterator<Item = usize> {
        let waits = self.nodes[node].waits.iter();
        waits.filter(|(lock, index)| *index >= self.locks[*lock].first_blocked).map(|(lock, _)| *lock)
    }

    /// A blocked wait is part of a cycle if a holder transitively waits for the waiter.
    fn mark_cycles(&mut self) {
        for lock in 0..self.locks.len() {
            let reached = self.blockers_of(lock);
            for wait in self.locks[lock].first_blocked..self.locks[lock].queue.len() {
                let node = self.locks[lock].queue[wait].node;
                if reached.contains(&node) {
                    self.locks[lock].queue[wait].in_cycle = true;
                    self.nodes[node].in_cycle = true;
                }
            }
        }
    }

    /// The holders of `lock`, and the nodes that transitively block them.
    fn blockers_of(&self, lock: usize) -> HashSet<usize> {
        let (mut reached, mut visited) = (HashSet::new(), HashSet::from([lock]));
        let mut open = vec![lock];
        while let Some(at) = open.pop() {
            for hold in self.locks[at].holders.iter().filter(|hold| reached.insert(hold.node)) {
                open.extend(self.blocked_on(hold.node).filter(|lock| visited.insert(*lock)));
            }
        }
        reached
    }

    pub(crate) fn json(&self) -> Value {
        let nodes: Vec<_> = self
            .nodes
            .iter()
            .map(|node| {
                let Record { owner, host, pid, label, .. } = &node.record;
                json!({
                    "id": node.id,
                    "owner": owner,
                    "host": host,
                    "pid": pid,
                    "label": label,
                    "in_circle": node.in_cycle,
                })
            })
            .collect();
        let edges =
            self.locks.iter().flat_map(|lock| lock.queue.iter().zip(1..).map(move |wait| (lock, wait)));
        let edges: Vec<_> = edges
            .map(|(lock, (wait, position))| {
                let mut edge = json::named(&lock.name, "lock");
                edge["waiter"] = self.nodes[wait.node].id.clone().into();
                edge["holder"] = self.nodes[lock.holders[0].node].id.clone().into();
                edge["position"] = json!(position);
                edge["token"] = json!(lock.holders[0].token);
                edge["since_unix_ms"] = json!(wait.waiter.since_unix_micros.map(|micros| micros / 1000));
                edge["in_circle"] = wait.in_cycle.into();
                json::with_mode(edge, wait.waiter.mode)
            })
            .collect();
        let mut object = json!({ "nodes": nodes, "edges": edges });
        let groups = self.locks.iter().filter(|lock| !lock.holders[0].mode.is_exclusive());
        let groups: Vec<_> = groups.map(|lock| self.group_json(lock)).collect();
        if !groups.is_empty() {
            object["groups"] = groups.into();
        }
        object
    }

    /// Lists a lock's holders once. An edge from each waiter to each holder would be quadratic.
    fn group_json(&self, lock: &Lock) -> Value {
        let member =
            |hold: &Hold| json!({ "id": self.nodes[hold.node].id, "mode": hold.mode, "token": hold.token });
        let mut group = json::named(&lock.name, "lock");
        group["holders"] = lock.holders.iter().map(member).collect();
        group
    }

    /// Draws trees: under each holder its locks, under each lock its other holders and its queue, and under
    /// each waiter the locks that it holds.
    pub(crate) fn text(&self) -> String {
        if self.locks.is_empty() {
            return format!("{}\n", styled(DIM, "no waiters"));
        }
        let mut drawing =
            Drawing { graph: self, text: String::new(), drawn: HashSet::new(), drawn_locks: HashSet::new() };
        // Start with holders that are not waiting, then one member of each cycle.
        let holders = self.locks.iter().flat_map(|lock| &lock.holders).map(|hold| hold.node);
        let roots = holders.clone().filter(|node| self.nodes[*node].waits.is_empty());
        for node in roots.chain(holders) {
            if !drawing.drawn.contains(&node)
                && self.nodes[node].holds.iter().any(|(lock, _)| !drawing.drawn_locks.contains(lock))
            {
                let _ = writeln!(drawing.text, "{}", self.title(node));
                drawing.subtree(node, "", 0);
            }
        }
        drawing.text
    }

    fn title(&self, node: usize) -> String {
        let Node { who, in_cycle, .. } = &self.nodes[node];
        styled(if *in_cycle { BAD } else { WARN }, who)
    }
}

/// The label of a claim, and its process unless the node's title already shows it.
fn detail(record: &Record) -> String {
    let process = record.owner.is_some().then(|| text::process(record));
    let label = record.label.as_ref().map(|label| format!("\"{}\"", escaped(label)));
    let parts: Vec<_> = process.into_iter().chain(label).collect();
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(" ")) }
}

fn node_id(record: &Record, otherwise: impl FnOnce() -> String) -> String {
    record.owner.as_ref().map_or_else(otherwise, |owner| format!("owner:{owner}"))
}

/// The id, title and record of the lock's holder with this index.
fn holder_node(name: &Name, holder: Option<&Holder>, index: usize) -> (String, String, Record) {
    let Some(holder) = holder else {
        return (format!("free:{name}"), "nobody".into(), Record::default());
    };
    let Holder { id, record, .. } = holder;
    let record = record.clone().unwrap_or_default();
    let otherwise = || match (id, index) {
        (Some(id), _) => format!("claim:{id}"),
        (None, 0) => format!("foreign:{name}"),
        (None, _) => format!("foreign-{index}:{name}"),
    };
    (node_id(&record, otherwise), text::holder_name(holder), record)
}

struct Drawing<'a> {
    graph: &'a Graph,
    text: String,
    drawn: HashSet<usize>,
    drawn_locks: HashSet<usize>,
}

impl Drawing<'_> {
    /// Draws the locks of `node` and their waiters, prefixing each line with `margin`.
    fn subtree(&mut self, node: usize, margin: &str, depth: usize) {
        self.drawn.insert(node);
        let holds = &self.graph.nodes[node].holds;
        if depth >= MAX_DEPTH && !holds.is_empty() {
            let _ = writeln!(self.text, "{margin}{}", styled(DIM, "and more"));
            return;
        }
        for (&(at, own), left) in holds.iter().zip((0..holds.len()).rev()) {
            let (branch, inner) = branches(margin, left);
            let lock = &self.graph.locks[at];
            let line = format!("{branch}holds {}{}", lock.name, lock.holders[own].describe());
            if !self.drawn_locks.insert(at) {
                let _ = writeln!(self.text, "{line}{}", styled(DIM, " see above"));
                continue;
            }
            let _ = writeln!(self.text, "{line}");
            for hold in lock.holders[..own].iter().chain(&lock.holders[own + 1..]) {
                let _ =
                    writeln!(self.text, "{inner}├─ with {}{}", self.graph.title(hold.node), hold.describe());
            }
            let lines = lock.queue.len() + usize::from(lock.unlisted.is_some());
            for (wait, position) in lock.queue.iter().zip(1..) {
                let (branch, inner) = branches(&inner, lines - position);
                let since =
                    wait.waited.map_or_else(String::new, |span| format!(", for {}", text::rough(span)));
                let seen = self.drawn.contains(&wait.node);
                let remark = match (wait.in_cycle, seen) {
                    (true, true) => styled(BAD, " closes a cycle"),
                    (true, false) => styled(BAD, " in a cycle"),
                    (false, true) => styled(DIM, " see above"),
                    (false, false) => String::new(),
                };
                let title = self.graph.title(wait.node);
                let detail = wait.waiter.record.as_ref().map_or_default(detail);
                let mode = text::mode_suffix(wait.waiter.mode);
                let _ = writeln!(self.text, "{branch}{position}. {title}{detail}{mode}{since}{remark}");
                if !seen {
                    self.subtree(wait.node, &inner, depth + 1);
                }
            }
            if let Some(more) = &lock.unlisted {
                let _ = writeln!(self.text, "{inner}└─ {}", styled(DIM, more));
            }
        }
    }
}

/// The prefixes for an entry with `left` later siblings, and for its children.
fn branches(margin: &str, left: usize) -> (String, String) {
    if left > 0 {
        (format!("{margin}├─ "), format!("{margin}│  "))
    } else {
        (format!("{margin}└─ "), format!("{margin}   "))
    }
}

#[cfg(test)]
mod tests {
    use leasehold::NoneIfBusy;

    use std::sync::Arc;

    use leasehold::{Guard, Locks, Owner, stores::memory::MemoryStore};

    use super::*;

    /// Acquires or queues for each `(owner, lock)` in order, then builds the graph.
    fn graph(claims: &[(&str, &str)]) -> Graph {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let locks = Locks::over(Arc::new(MemoryStore::new())).unwrap();
            let (mut guards, mut waiters) = (Vec::<Guard>::new(), Vec::new());
            let mut names: Vec<&str> = Vec::new();
            for (owner, name) in claims {
                let mutex =
                    locks.mutex(name).label(format!("{name}\n")).deadlock_after(std::time::Duration::MAX);
                let mutex = match *owner {
                    "" => mutex,
                    owner => mutex.owner(&Owner::existing(owner).unwrap()),
                };
                if !names.contains(name) {
                    names.push(name);
                }
                if let Some(guard) = mutex.try_lock().await.none_if_busy().unwrap() {
                    guards.push(guard);
                    continue;
                }
                let before = locks.show(name).await.unwrap().waiters;
                waiters.push(tokio::spawn(async move { mutex.lock().await }));
                while locks.show(name).await.unwrap().waiters == before {
                    tokio::task::yield_now().await;
                }
            }
            let mut views = Vec::new();
            for name in names {
                views.push(locks.show(name).await.unwrap());
            }
            waiters.iter().for_each(tokio::task::JoinHandle::abort);
            Graph::new(&views)
        })
    }

    /// Without colours, tokens, process ids and times.
    fn drawn(graph: &Graph) -> Vec<String> {
        let text = anstream::adapter::strip_str(&graph.text()).to_string();
        let process =
            format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), std::process::id());
        let text = text.replace(&process, "vm:1");
        let short = text.lines().map(|line| {
            let line = line.split(", token").next().unwrap();
            match line.split_once(", for ") {
                None => line.to_owned(),
                Some((before, after)) => {
                    let remark = [" in a cycle", " closes a cycle", " see above"]
                        .into_iter()
                        .find(|it| after.ends_with(it));
                    format!("{before}{}", remark.unwrap_or_default())
                }
            }
        });
        short.collect()
    }

    #[test]
    fn tree_is_rooted_at_a_holder_that_is_not_waiting() {
        let graph =
            graph(&[("one", "a"), ("two", "b"), ("two", "a"), ("", "b"), ("three", "a"), ("one", "free")]);
        let expected = [
            "one",
            r#"└─ holds a (vm:1 "a\u{a}")"#,
            r#"   ├─ 1. two (vm:1 "a\u{a}")"#,
            r#"   │  └─ holds b (vm:1 "b\u{a}")"#,
            r#"   │     └─ 1. vm:1 ("b\u{a}")"#,
            r#"   └─ 2. three (vm:1 "a\u{a}")"#,
        ];
        assert_eq!(drawn(&graph), expected);
        let json = graph.json();
        assert!(json["nodes"].as_array().unwrap().iter().all(|node| node["in_circle"] == false));
        assert_eq!(json["edges"].as_array().unwrap().len(), 3);
        assert!(json["edges"][0]["token"].is_u64() && json["edges"][0]["since_unix_ms"].is_u64(), "{json}");
        let first = (&json["edges"][1]["waiter"], &json["edges"][1]["lock"], &json["edges"][1]["holder"]);
        assert_eq!(first, (&"owner:three".into(), &"a".into(), &"owner:one".into()));
        assert_eq!(json["edges"][1]["position"], 2);
    }

    #[test]
    fn only_members_of_a_cycle_are_marked() {
        let graph = graph(&[("one", "a"), ("two", "b"), ("one", "b"), ("two", "a"), ("three", "a")]);
        let expected = [
            "one",
            r#"└─ holds a (vm:1 "a\u{a}")"#,
            r#"   ├─ 1. two (vm:1 "a\u{a}") in a cycle"#,
            r#"   │  └─ holds b (vm:1 "b\u{a}")"#,
            r#"   │     └─ 1. one (vm:1 "b\u{a}") closes a cycle"#,
            r#"   └─ 2. three (vm:1 "a\u{a}")"#,
        ];
        assert_eq!(drawn(&graph), expected);
        let json = graph.json();
        let marked = |list: &str, key: &str| -> Vec<(String, bool)> {
            let items = json[list].as_array().unwrap().iter();
            items.map(|it| (it[key].as_str().unwrap().to_owned(), it["in_circle"] == true)).collect()
        };
        let of = |who: &str, is: bool| (format!("owner:{who}"), is);
        assert_eq!(marked("nodes", "id"), [of("one", true), of("two", true), of("three", false)]);
        assert_eq!(marked("edges", "waiter"), [of("two", true), of("three", false), of("one", true)]);
    }

    #[test]
    fn self_wait_is_a_cycle_and_empty_graph_is_reported() {
        let graph = graph(&[("one", "a"), ("one", "a")]);
        assert!(
            drawn(&graph)[2].ends_with("1. one (vm:1 \"a\\u{a}\") closes a cycle"),
            "{:?}",
            drawn(&graph)
        );
        let none = Graph::new(&[LockView::free(Name::new("x").unwrap())]);
        assert_eq!(drawn(&none), ["no waiters"]);
        assert_eq!(none.json(), json!({ "nodes": [], "edges": [] }));
    }

    /// A lock whose holders and waiters are owners with one-letter names.
    fn view(name: &str, mode: Mode, holders: &str, waiters: &[(char, Mode)]) -> LockView {
        let record = |owner: char| Some(Record { owner: Some(owner.into()), ..Record::default() });
        let holders = holders.chars().map(|owner| {
            let mut holder = Holder::default();
            (holder.mode, holder.record) = (mode, record(owner));
            holder
        });
        let mut view = LockView::free(Name::new(name).unwrap()).with_holders(holders.collect());
        for &(owner, mode) in waiters {
            view.queue.push(Waiter::new(leasehold::clock::claim_id(), None, record(owner)).with_mode(mode));
        }
        view
    }

    #[test]
    fn cycle_through_a_group_is_marked_only_if_no_release_resolves_it() {
        let (writer, reader, permit) = (Mode::Exclusive, Mode::Shared, Mode::Permit { count: 1, of: 2 });
        // `a` and `b` hold x, and `c` holds y.
        for (mode, for_x, for_y, expected) in [
            (reader, &[('c', writer)][..], &[('b', writer)][..], "bc"),
            (reader, &[('d', writer), ('c', reader)], &[('b', writer)], "bc"),
            (reader, &[('b', writer)], &[], "b"),
            (permit, &[('c', permit)], &[('b', writer)], ""),
            (permit, &[('c', writer)], &[('b', writer)], "bc"),
            (permit, &[('c', permit)], &[('a', writer), ('b', writer)], "abc"),
        ] {
            let graph = Graph::new(&[view("x", mode, "ab", for_x), view("y", writer, "c", for_y)]);
            let marked: String =
                graph.nodes.iter().filter(|node| node.in_cycle).map(|node| &*node.who).collect();
            assert_eq!(marked, expected, "{}", graph.text());
            assert_eq!(graph.text().matches("├─ with ").count(), 1, "{}", graph.text());
        }
    }
}
