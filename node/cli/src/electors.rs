//! `rolecast electors`: who decides who owns a role, and which position a message has.

pub(crate) mod lock;
pub(crate) mod owners;
mod recover;
mod resize;

use std::time::Duration;

use clap::{Args, Subcommand};
use rolecast::{
    ElectorInfo, ElectorState, LinkState, MemberInfo, MeshEvent, Node, NodeId, RegisterError,
};
use rolecast_gateway::describe;
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval};

use self::recover::RecoverArgs;
use self::resize::ResizeArgs;
use crate::mesh::obstacles::refusal;
use crate::mesh::session::{OnInterrupt, with_node};
use crate::mesh::view::View;
use crate::settings::elector_number::SEAT_ROLES;
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, GOOD, NAME, WARNING};
use crate::terminal::table::{Cell, Table};

/// What `rolecast electors` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub(crate) struct ElectorsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Keep the table up to date until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// Exit with code 1 unless the electors have a quorum
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    #[command(flatten)]
    mesh: MeshOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Change the number of electors and keepers while the mesh keeps working
    Resize {
        #[command(flatten)]
        args: ResizeArgs,
        #[command(flatten)]
        mesh: Box<MeshOptions>,
    },
    /// Form a new group after the majority of the electors is permanently lost. If they still run, a role can get two owners
    Recover {
        #[command(flatten)]
        args: RecoverArgs,
        #[command(flatten)]
        mesh: Box<MeshOptions>,
    },
}

#[derive(Debug, Args)]
struct MeshOptions {
    /// How long to wait for an elector to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

/// Shows, resizes or recovers the electors.
pub(crate) fn run(args: ElectorsArgs, output: &Output) -> Result<(), Failure> {
    let mesh = match &args.action {
        Some(Action::Resize { mesh, .. } | Action::Recover { mesh, .. }) => mesh,
        None => &args.mesh,
    };
    let deletes = match &args.action {
        // A smaller group retires the keepers of the seats that it removes.
        Some(Action::Resize { .. }) => true,
        Some(Action::Recover { args, .. }) => !args.dry_run,
        None => false,
    };
    let settings = mesh
        .node
        .settings(Part::visitor("electors", deletes), output)?;
    let seeds = settings.seeds.clone();
    let mesh_name = settings.mesh_name();
    let url_check = settings.url_check.clone();
    let on_interrupt = if args.watch {
        OnInterrupt::Done
    } else {
        OnInterrupt::Incomplete
    };
    with_node(settings, on_interrupt, output, async |node, _| {
        let view = find(node, &seeds, mesh.wait).await?;
        url_check.run(node).await?;
        match &args.action {
            Some(Action::Resize { args, .. }) => return resize::run(args, node, output).await,
            Some(Action::Recover { args, .. }) => {
                return recover::run(args, node, &mesh_name, output).await;
            }
            None => {}
        }
        let electors = Electors::of(node).await;
        if electors.seated.is_empty() {
            return Err(Failure::failed(RegisterError::NoElectors.to_string()));
        }
        if args.watch {
            return watch(node, view, electors, output).await;
        }
        electors.show(output)?;
        if args.check && electors.leader().is_none() {
            Err(Failure::failed("no majority of the electors is working"))
        } else {
            Ok(())
        }
    })
}

/// Joins the mesh, and waits for some elector in it; fails only if there is no mesh.
pub(crate) async fn find<'a>(
    node: &'a Node,
    seeds: &[String],
    wait: Duration,
) -> Result<View<'a>, Failure> {
    let mut view = View::of(node);
    let deadline = Instant::now() + wait;
    let others = tokio::select! {
        biased;
        others = view.settle(deadline, |members| members.iter().any(is_elector)) => others,
        refusal = refusal(node, seeds.len()) => return Err(refusal),
    };
    if others.is_empty() {
        Err(view.no_mesh(seeds, wait))
    } else {
        Ok(view)
    }
}

fn is_elector(member: &MemberInfo) -> bool {
    let mut roles = member.roles.iter();
    roles.any(|role| role.as_str().starts_with(SEAT_ROLES))
}

/// Shows the electors whenever they change; on a terminal in place, with what they have decided by then.
async fn watch(
    node: &Node,
    mut view: View<'_>,
    mut electors: Electors,
    output: &Output,
) -> Result<(), Failure> {
    let in_place = !output.is_json() && output.takes_codes();
    let mut refresh = interval(REFRESH);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut shown: Option<Electors> = None;
    loop {
        if in_place {
            let text = electors.render();
            output.text(&format!("{CLEAR}{text}{DIM}Ctrl-C to exit{DIM:#}\n"))?;
        } else if shown.as_ref().is_none_or(|shown| electors.differ(shown)) {
            if shown.is_some() && !output.is_json() {
                output.line("")?;
            }
            electors.show(output)?;
            shown = Some(electors);
        }
        // No event reports a change of leader, or that the output was closed.
        loop {
            tokio::select! {
                biased;
                event = view.next_event() => match event {
                    Some(MeshEvent::Closed(reason)) => return Err(Failure::closed(reason)),
                    None => return Err(Failure::failed("the node is closed")),
                    Some(_) => {}
                },
                _ = refresh.tick() => break,
            }
        }
        output.check_read()?;
        electors = Electors::of(node).await;
    }
}

/// What is known of the electors at one moment.
struct Electors {
    /// Those who have a seat, with their addresses.
    seated: Vec<(ElectorInfo, String)>,
}

impl Electors {
    async fn of(node: &Node) -> Self {
        let electors = node.electors().await;
        let members = node.members().await;
        let addr = |id: NodeId| {
            let member = members.iter().find(|member| member.id == id);
            let member = member.filter(|member| member.link != LinkState::Myself);
            member.map_or_else(|| "-".to_owned(), |member| member.addr.to_string())
        };
        let seated = electors.into_iter().map(|elector| {
            let addr = addr(elector.node);
            (elector, addr)
        });
        Electors {
            seated: seated.collect(),
        }
    }

    fn each(&self) -> impl Iterator<Item = &ElectorInfo> {
        self.seated.iter().map(|(elector, _)| elector)
    }

    fn leader(&self) -> Option<&ElectorInfo> {
        self.each()
            .find(|elector| elector.state == ElectorState::Leads)
    }

    /// The elector that knows most of what is decided.
    fn informed(&self) -> Option<&ElectorInfo> {
        let latest = || self.each().max_by_key(|elector| elector.decided);
        self.leader().or_else(latest)
    }

    /// How many seats there are, as the leader says, or else the largest number that an elector says.
    fn seats(&self) -> u8 {
        let most = || self.each().map(|elector| elector.seats).max();
        let led = self
            .leader()
            .and_then(|leader| leader.group.last().copied().max(Some(leader.seats)));
        led.or_else(most).unwrap_or(0)
    }

    /// Whether anything but the numbers differs that grow with every message.
    fn differ(&self, before: &Electors) -> bool {
        let told = |electors: &Electors| -> Vec<_> {
            let each = electors.each();
            let told = each.map(|e| (e.seat, e.seats, e.node, e.state, e.claims, e.channels));
            told.collect()
        };
        told(self) != told(before)
    }

    fn show(&self, output: &Output) -> Result<(), Failure> {
        if !output.is_json() {
            return output.text(&self.render());
        }
        for (elector, addr) in &self.seated {
            output.object(&describe::elector(elector, addr))?;
        }
        let leader = self.leader();
        output.object(&json!({
            "event": "electors", "seats": self.seats(), "count": self.seated.len(),
            "leader": leader.map(|leader| leader.node.to_hex()),
            "leader_seat": leader.map(|leader| leader.seat),
        }))
    }

    fn render(&self) -> String {
        let mut table = Table::with_heads(["seat", "node", "address", "state", "decided"]);
        let last = self.each().map(|elector| elector.seat).max();
        for seat in 1..=self.seats().max(last.unwrap_or(0)) {
            let mut seated = self.seated.iter();
            let elector = seated.find(|(elector, _)| elector.seat == seat);
            table.row(row(seat, elector));
        }
        format!("{}{}\n{}", table.render(), self.summary(), self.reasons())
    }

    /// Why electors do not vote, one line for each reason, and which ones disagree about their number.
    fn reasons(&self) -> String {
        let mut reasons: Vec<(Vec<String>, &String)> = Vec::new();
        for (seat, reason) in self
            .each()
            .filter_map(|e| Some((e.seat.to_string(), e.reason.as_ref()?)))
        {
            match reasons.iter_mut().find(|(_, known)| *known == reason) {
                Some((seats, _)) => seats.push(seat),
                None => reasons.push((vec![seat], reason)),
            }
        }
        let line = |(seats, reason): (Vec<String>, &String)| {
            format!("elector {}: {}\n", seats.join(", "), human::text(reason))
        };
        let size = self.leader().map_or(0, |leader| leader.group.len());
        let is_odd = |elector: &&ElectorInfo| {
            let mut others = self.each().filter(|other| other.seats != 0);
            elector.seats != 0
                && usize::from(elector.seats) != size
                && others.any(|other| other.seats != elector.seats)
        };
        let odd = self
            .each()
            .filter(is_odd)
            .filter(|_| size > 0)
            .map(|elector| {
                let seat = elector.seat;
                let seats = elector.seats;
                format!(
                    "elector {seat} was started as {seat}/{seats}, and the group has {}\n",
                    human::number_of(size, "seat")
                )
            });
        let waiting = self.each().flat_map(|elector| {
            let seat = elector.seat;
            (elector.waiting.iter())
                .map(move |node| format!("node {node} claims seat {seat} too, and waits for it\n"))
        });
        reasons
            .into_iter()
            .map(line)
            .chain(odd)
            .chain(waiting)
            .collect()
    }

    /// Which elector to start.
    fn advice(&self) -> String {
        let seats = self.seats();
        let is_empty = |seat: &u8| self.each().all(|elector| elector.seat != *seat);
        let empty = (1..=seats).find(is_empty);
        empty.map_or_else(String::new, |seat| {
            format!(": start a node with --elector {seat}/{seats} --state-dir DIR")
        })
    }

    /// Who leads, and what they hold.
    fn summary(&self) -> String {
        let Some(informed) = self.informed() else {
            return format!("{WARNING}no node is an elector any more{WARNING:#}");
        };
        let claims = human::number_of(informed.claims, "claim");
        let channels = human::number_of(informed.channels, "channel");
        let holds = format!("{claims} to unique roles, {channels} in total order");
        match self.leader() {
            Some(leader) => format!("{DIM}elector {} leads; {holds}{DIM:#}", leader.seat),
            None => format!(
                "{WARNING}no elector leads, so locks and total order are unavailable{}{WARNING:#}{DIM}; {holds}{DIM:#}",
                self.advice()
            ),
        }
    }
}

fn row(seat: u8, elector: Option<&(ElectorInfo, String)>) -> Vec<Cell> {
    let seat = Cell::plain(seat.to_string()).right();
    let dash = || Cell::styled("-", DIM);
    let Some((elector, addr)) = elector else {
        return vec![seat, dash(), dash(), Cell::styled("empty", WARNING)];
    };
    let word = describe::elector_state(elector.state);
    let style = style(elector.state);
    let decided = match elector.state {
        ElectorState::Silent => dash(),
        _ => Cell::plain(human::count(elector.decided)),
    };
    vec![
        seat,
        Cell::styled(elector.node.to_string(), NAME),
        Cell::plain(addr),
        Cell::styled(word, style),
        decided.right(),
    ]
}

/// What an elector does, in a word.
fn style(state: ElectorState) -> anstyle::Style {
    match state {
        ElectorState::Leads | ElectorState::Votes => GOOD,
        ElectorState::NoQuorum | ElectorState::Silent => BAD,
        _ => WARNING,
    }
}

/// How often electors are asked again.
const REFRESH: Duration = Duration::from_secs(1);
/// Moves to the upper left corner and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

const EXAMPLES: &str = "Examples:
  # List the electors, with their state and the number of committed entries
  rolecast electors
  # Keep the list up to date, for example during a rolling restart
  rolecast electors --watch
  # Print the leader's id
  rolecast electors --json | jq -r 'select(.event == \"electors\") | .leader'
  # A health check
  rolecast electors --check || echo 'no quorum'
  # Go from three electors to five, once the nodes of seats 4 and 5 run
  rolecast electors resize 5

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

An elector in the state `waits` does not vote yet, and one in `no-quorum` cannot reach a majority. The reason is printed below the table.

Electors decide who owns a unique role (`lock`, `listen --unique`) and the order of messages (`send --total-order`).
Any node can be an elector, and `rolecast dev` runs one.
For production, start 1/3, 2/3 and 3/3 on three machines:
  rolecast node --config node.toml --elector 1/3 --state-dir state";
