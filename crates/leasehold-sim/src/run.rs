//! The course of a run: a calm start, a storm, healing, and an inspection. Some runs repeat that hours later.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::NoneIfBusy;
use leasehold::clock::{now, sleep, timeout_at};

use crate::backend::{self, Layout, backends};
use crate::callers::{self, Crowd};
use crate::checks::{self, Trouble, trouble, troubled_by};
use crate::host::{Simulator, origin};
use crate::machine::{self, Machine, elapsed};
use crate::plan::{Feature, LONG_TTL, Plan, STORM_START, begin_storm, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs, span};
use crate::report::{self, Report, Violation, fail, short};
use crate::stores::StoreKind;
use crate::{network, scheduler, trace};

/// How long after the last fault the callers may take, unless they must wait for leases to expire.
const RECOVERY: Duration = secs(40);
/// How long background releases may take after that.
const CLEAN_UP: Duration = secs(8);
/// How many polls an idle period may take. All machines are suspended for the rest of it.
const IDLE_STEPS: u64 = 5000;

thread_local! {
    static IS_SIMULATING: Cell<bool> = Cell::default();
}

/// Seeds the random numbers, and draws that seed's plan.
pub fn plan_of(store: &StoreKind, seed: u64) -> Plan {
    fastrand::seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let plan = Plan::choose(store.short_ttl);
    let mut options = fastrand::Rng::with_seed(seed);
    if options.f64() < store.grace_share {
        return plan.with_grace();
    }
    let plan = if store.grace_share > 0.0 { plan.with_default_grace() } else { plan };
    if options.f64() < store.keep_tokens_share && plan.longest_grace().is_none() {
        Plan { keep_tokens: pick(&[0.5, 0.5, 1.0]), ..plan }
    } else {
        plan
    }
}

/// Runs one seed on a store.
pub fn simulate(store: &StoreKind, seed: u64) -> Report {
    simulate_storm(*store, seed, plan_of(store, seed))
}

pub(crate) fn simulate_storm(store: StoreKind, seed: u64, plan: Plan) -> Report {
    run(plan, async move {
        trace!("seed {seed} on {}: {:?}", store.name, self::plan());
        storm((store.start)()).await;
    })
}

/// Runs a test that decides every fault itself. The checks apply as in any run.
///
/// # Panics
/// If the script panics or a check fails.
pub fn scripted(script: impl Future<Output = ()> + 'static) -> Report {
    follow(Plan::faultless(), script)
}

/// Like [`scripted`], and all clients have the option `grace`.
pub fn scripted_with_grace(length: Duration, script: impl Future<Output = ()> + 'static) -> Report {
    follow(Plan { grace: Some(length), ttl: length, ..Plan::faultless() }, script)
}

/// Like [`scripted`], with a plan of the test's own.
pub fn scripted_by(plan: Plan, script: impl Future<Output = ()> + 'static) -> Report {
    follow(plan, script)
}

/// Like [`scripted`], and a client's thread is preempted at every other mutex, on average.
pub fn scripted_with_preemption(script: impl Future<Output = ()> + 'static) -> Report {
    // Threads are preempted only during a storm. This one has no other fault.
    follow(Plan { preempt: 0.5, storm: secs(3600), ..Plan::faultless() }, script)
}

fn follow(plan: Plan, script: impl Future<Output = ()> + 'static) -> Report {
    fastrand::seed(0);
    let was_tracing = report::set_tracing(true);
    let report = run(plan, async {
        assert!(timeout_at(now().plus(secs(3600)), script).await.is_some(), "the script waits for an hour");
    });
    report::set_tracing(was_tracing);
    assert_eq!(report.failure, None);
    report
}

pub(crate) fn run(plan: Plan, main: impl Future<Output = ()> + 'static) -> Report {
    static HOOK: Once = Once::new();
    // The library catches some panics, so only a hook sees them all.
    HOOK.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if IS_SIMULATING.get() { fail(Violation::Panic, panic.to_string()) } else { usual(panic) }
        }));
    });
    leasehold::clock::host::install(&Simulator);
    machine::reset(plan.epoch);
    plan.install();
    IS_SIMULATING.set(true);
    scheduler::run(main);
    let (report, was_tracing) = (report::take(), report::set_tracing(false));
    scheduler::tear_down(|| {
        backend::reset();
        network::reset();
    });
    checks::reset();
    callers::reset();
    report::take();
    report::set_tracing(was_tracing);
    IS_SIMULATING.set(false);
    report
}

async fn storm(layout: Layout) {
    let (plan, crowd) = (plan(), Rc::new(Crowd::default()));
    let mut layouts = vec![layout.clone(); plan.processes];
    if plan.processes > 1 && chance(0.6) {
        layouts[1] = layout.step(fastrand::bool());
    }
    let processes = join_all(layouts.into_iter().map(Process::start)).await;
    for process in &processes {
        crowd.add(process.clone());
    }
    let operator = Process::start(layout).await;
    if plan.keep_tokens > 0.0 && chance(0.5) {
        age_last_tokens(&processes[0]).await;
    }
    sleep(STORM_START.saturating_sub(elapsed())).await;
    scheduler::spawn(Machine::HARNESS, watch_for_leaks());
    rage(&crowd, &operator).await;
    if plan.has(Feature::Idle) {
        idle(pick(&[secs(4000), secs(5000), secs(26 * 3600)])).await;
        begin_storm();
        rage(&crowd, &operator).await;
    }
}

/// Uses each name once, and puts the storm off so that a last token which is kept for a minute expires early in it.
async fn age_last_tokens(process: &Rc<Process>) {
    let using = process.run(async |process| {
        for name in plan().names {
            if let Ok(guard) = process.locks.mutex(*name).ttl(secs(30)).try_lock().await {
                drop(checks::Belief::of(&guard, &process.layout).grant());
            }
        }
    });
    using.await;
    sleep(secs(60).saturating_sub(span(ms(1), plan().storm / 2))).await;
    begin_storm();
}

async fn rage(crowd: &Rc<Crowd>, operator: &Rc<Process>) {
    let plan = plan();
    for process in &crowd.processes() {
        start_callers(crowd, process);
    }
    if plan.has(Feature::Breaks) {
        crowd.spawn(operator.machine, callers::break_locks(operator.clone()));
    }
    crowd.spawn(Machine::HARNESS, disturb_clients(crowd.clone()));
    crowd.spawn(Machine::HARNESS, disturb_servers());
    sleep(plan.storm + plan.longest_delay * 2).await;
    inspect(crowd, operator).await;
}

async fn idle(span: Duration) {
    trace!("nothing is locked for {span:?}");
    let (end, steps) = (elapsed() + span, scheduler::steps());
    sleep(CLEAN_UP).await;
    while elapsed() < end && scheduler::steps() < steps + IDLE_STEPS {
        sleep(secs(20)).await;
    }
    for machine in Machine::all() {
        machine.pause(end.saturating_sub(elapsed()));
    }
    sleep(end.saturating_sub(elapsed()) + secs(20)).await;
}

/// Looks often enough to see every lease that a late request starts.
async fn watch_for_leaks() {
    loop {
        sleep((plan().ttl / 2).min(secs(5))).await;
        checks::nothing_released_is_back();
    }
}

fn start_callers(crowd: &Rc<Crowd>, process: &Rc<Process>) {
    for _ in 0..plan().callers {
        crowd.spawn(process.machine, callers::keep_calling(crowd.clone(), process.clone()));
    }
}

async fn disturb_clients(crowd: Rc<Crowd>) {
    use Feature::{Crashes, Partitions, Pauses, Silence};
    let plan = plan();
    let servers: Vec<Machine> = backends().iter().flat_map(|backend| backend.servers()).collect();
    loop {
        sleep(span(plan.storm / 45, plan.storm / 3)).await;
        if !plan.is_stormy() {
            return;
        }
        let (process, length) = (pick(&crowd.processes()), plan.long_delay());
        match pick(&[Pauses, Partitions, Partitions, Crashes, Silence, Silence]) {
            feature if !plan.has(feature) => {}
            Partitions => {
                trouble(Trouble::Outage, process.machine, length);
                network::cut(process.machine, pick(&servers), length);
            }
            Silence if chance(0.3) => network::silence(process.machine, pick(&servers)),
            Silence => servers.iter().for_each(|server| network::silence(process.machine, *server)),
            Pauses => {
                let machine = if chance(0.7) { process.machine } else { pick(&servers) };
                trace!("{machine:?} is paused for {length:?}");
                trouble(Trouble::Standstill, machine, length);
                machine.pause(length);
            }
            _ => {
                trace!("{:?} crashes", process.machine);
                network::crash(process.machine);
                let successor = Process::start(process.layout.clone()).await;
                crowd.add(successor.clone());
                start_callers(&crowd, &successor);
            }
        }
    }
}

pub(crate) async fn disturb_servers() {
    let plan = plan();
    while plan.has(Feature::ServerFaults) {
        sleep(plan.lull()).await;
        if !plan.is_stormy() {
            return;
        }
        // With a grace, any number of nodes may restart together.
        let is_general = plan.has_room_for_graces() && chance(0.3);
        let all = backends();
        let victims: Vec<_> =
            if is_general { (0..all.len()).collect() } else { vec![fastrand::usize(..all.len())] };
        let faults = async { drop(join_all(victims.iter().map(|node| all[*node].disturb())).await) };
        troubled_by(victims.clone(), faults, plan.longest_delay).await;
    }
}

/// Once the faults are over, every caller must finish and leave nothing behind, and every lock must work.
async fn inspect(crowd: &Crowd, operator: &Rc<Process>) {
    let plan = plan();
    let leases_remain = || {
        let causes = [Feature::Crashes, Feature::Hangs, Feature::Breaks];
        plan.ttl < LONG_TTL || causes.iter().any(|cause| plan.has(*cause)) || checks::has_leftovers()
    };
    // A lease may have been extended to twice the TTL.
    let lease = operator.store.guarantees().free_after(plan.ttl * 2);
    // A server may stay down for a TTL before its grace. A changing ring meets those of its nodes in turn.
    let graces = if matches!(operator.layout, Layout::Ring(..)) { 2 } else { 1 };
    let grace = plan.longest_grace().or(plan.has(Feature::Periods).then_some(secs(8)));
    let refusals = grace.map_or(Duration::ZERO, |grace| plan.ttl + grace * graces);
    // A lease that nothing renews can end during a long hold, and Consul then blocks its lock for the lock-delay.
    let may_expire = plan.has(Feature::Unrenewed) && plan.has(Feature::LongHolds);
    let lock_delay =
        operator.store.guarantees().free_after(plan.ttl).saturating_sub(plan.ttl) * u32::from(may_expire);
    let healed = elapsed().max(plan.holds_end()) + refusals + lock_delay;
    while !crowd.unfinished().is_empty() {
        if elapsed() > healed + RECOVERY + if leases_remain() { lease * 8 } else { Duration::ZERO } {
            let (callers, waited) = (crowd.unfinished(), elapsed().saturating_sub(healed));
            return fail(Violation::Stall, format!("{callers:?} still wait {waited:?} after the last fault"));
        }
        sleep(ms(500)).await;
    }
    crowd.drop_hung_calls();
    sleep(CLEAN_UP).await;
    // With a shorter TTL, the library may have left a lock to expire.
    if plan.ttl >= LONG_TTL {
        checks::nothing_is_left(|id| origin(id).is_dead() || origin(id) == operator.machine);
    }
    // No excuse outlasts a hand-off to a claim that has ended, and its lease.
    let expired = elapsed() + lease * 2;
    while let Some(id) = checks::remaining_hold() {
        if elapsed() > expired {
            return fail(Violation::Leak, format!("{} never expires", short(id)));
        }
        sleep(lease / 8).await;
    }
    let (name, limit) = (pick(plan.names), RECOVERY + lease * 8);
    let ttl = plan.longest_grace().unwrap_or(leasehold::admin::DEFAULT_TTL);
    let last_call = pick(&crowd.processes()).run(async move |process| {
        // A TTL that a grace keeps short leaves one request too little time to find its connection silent.
        let mutex = process.locks.mutex(name).ttl(ttl).wait_for_store(ttl < secs(10));
        match mutex.lock_for(limit).await.none_if_busy() {
            Ok(Some(guard)) => drop(checks::Belief::of(&guard, &process.layout).grant()),
            Ok(None) => fail(Violation::Stall, format!("{name} never becomes free")),
            Err(error) => fail(Violation::NeedlessError, format!("after the last fault: {error:?}")),
        }
    });
    last_call.await;
}
