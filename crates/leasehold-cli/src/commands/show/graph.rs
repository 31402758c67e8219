//! Builds and draws the wait-for graph of `leasehold show --graph`.
//!
//! A node is an owner with all its claims, or a single claim without an owner. A single claim cannot both
//! wait and hold, so cycles consist only of owners.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;

use leasehold::{FencingToken, Holder, LockView, Name, Record, Waiter};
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
    /// The contended locks that it holds.
    holds: Vec<usize>,
    /// Locks that it waits for.
    waits: Vec<usize>,
    in_cycle: bool,
}

#[derive(Debug)]
struct Lock {
    name: Name,
    holder: usize,
    /// The holder's record.
    record: Record,
    token: Option<FencingToken>,
    queue: Vec<Edge>,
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
            let (id, who, record) = holder_node(view);
            let holder = graph.node(&mut known, id, who, record.clone());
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
            let at = graph.locks.len();
            for wait in &queue {
                graph.nodes[wait.node].waits.push(at);
            }
            graph.nodes[holder].holds.push(at);
            let token = view.holder.as_ref().and_then(|holder| holder.token);
            graph.locks.push(Lock { name: view.name.clone(), holder, record, token, queue });
        }
        graph.mark_cycles();
        graph
    }

    fn node(&mut self, known: &mut HashMap<String, usize>, id: String, who: String, record: Record) -> usize {
        *known.entry(id.clone()).or_insert_with(|| {
            self.nodes.push(Node { id, who, record, holds: Vec::new(), waits: Vec::new(), in_cycle: false });
            self.nodes.len() - 1
        })
    }

    /// A wait is part of a cycle if the holder transitively waits for the waiter.
    fn mark_cycles(&mut self) {
        for lock in 0..self.locks.len() {
            let reached = self.waited_for_by(self.locks[lock].holder);
            for wait in 0..self.locks[lock].queue.len() {
                let node = self.locks[lock].queue[wait].node;
                if reached.contains(&node) {
                    self.locks[lock].queue[wait].in_cycle = true;
                    self.nodes[node].in_cycle = true;
                }
            }
        }
    }

    /// The nodes that `node` transitively waits for, including itself.
    fn waited_for_by(&self, node: usize) -> HashSet<usize> {
        let mut reached = HashSet::from([node]);
        let mut open = vec![node];
        while let Some(at) = open.pop() {
            let next = self.nodes[at].waits.iter().map(|lock| self.locks[*lock].holder);
            open.extend(next.filter(|node| reached.insert(*node)));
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
                edge["holder"] = self.nodes[lock.holder].id.clone().into();
                edge["position"] = json!(position);
                edge["token"] = json!(lock.token);
                edge["since_unix_ms"] = json!(wait.waiter.since_unix_micros.map(|micros| micros / 1000));
                edge["in_circle"] = wait.in_cycle.into();
                edge
            })
            .collect();
        json!({ "nodes": nodes, "edges": edges })
    }

    /// Draws trees: under each holder its locks, under each lock its queue, and under each waiter the locks
    /// that it holds.
    pub(crate) fn text(&self) -> String {
        if self.locks.is_empty() {
            return format!("{}\n", styled(DIM, "no waiters"));
        }
        let mut drawing = Drawing { graph: self, text: String::new(), drawn: HashSet::new() };
        // Start with holders that are not waiting, then one member of each cycle.
        let holders = self.locks.iter().map(|lock| lock.holder);
        let roots = holders.clone().filter(|node| self.nodes[*node].waits.is_empty());
        for node in roots.chain(holders) {
            if !drawing.drawn.contains(&node) {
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

/// The id, title and record of the lock's holder.
fn holder_node(view: &LockView) -> (String, String, Record) {
    let Some(holder) = &view.holder else {
        return (format!("free:{}", view.name), "nobody".into(), Record::default());
    };
    let Holder { id, record, .. } = holder;
    let record = record.clone().unwrap_or_default();
    let otherwise = || id.map_or_else(|| format!("foreign:{}", view.name), |id| format!("claim:{id}"));
    (node_id(&record, otherwise), text::holder_name(holder), record)
}

struct Drawing<'a> {
    graph: &'a Graph,
    text: String,
    drawn: HashSet<usize>,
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
        for (lock, left) in holds.iter().zip((0..holds.len()).rev()) {
            let (branch, inner) = branches(margin, left);
            let lock = &self.graph.locks[*lock];
            let token = lock.token.map_or_else(String::new, |token| format!(", token {token}"));
            let _ = writeln!(self.text, "{branch}holds {}{}{token}", lock.name, detail(&lock.record));
            for (wait, position) in lock.queue.iter().zip(1..) {
                let (branch, inner) = branches(&inner, lock.queue.len() - position);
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
                let detail = wait.waiter.record.as_ref().map(detail).unwrap_or_default();
                let _ = writeln!(self.text, "{branch}{position}. {title}{detail}{since}{remark}");
                if !seen {
                    self.subtree(wait.node, &inner, depth + 1);
                }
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
                if let Some(guard) = mutex.try_lock().await.unwrap() {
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
}
