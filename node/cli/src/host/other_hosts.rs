//! `--on` and `--site`: asking the daemons of other machines, over the mesh.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use rolecast::{MemberInfo, Node};
use rolecast_host::control::{Request, Status};
use rolecast_host::{HOST_ROLE, OperatorKey, Remote};
use tokio::time::Instant;

use crate::keys::operator;
use crate::mesh::session::{OnInterrupt, with_node};
use crate::mesh::view::View;
use crate::settings::node_options::{MeshProfile, NodeOptions, Part};
use crate::settings::trust::CertificateFiles;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

/// Which other machines are asked, and how the command reaches them.
#[derive(Debug, Args)]
#[command(next_help_heading = "Other machines")]
pub(crate) struct OtherHosts {
    /// Use the daemon with this host name, address or node id prefix
    #[arg(long, value_name = "HOST", group = "elsewhere")]
    on: Option<String>,
    /// Use each daemon in this site that has the program, in turn. Stops at the first failure
    #[arg(long, group = "elsewhere")]
    site: Option<String>,
    /// The private key that signs a change [default: ROLECAST_OPERATOR_KEY, or ~/.config/rolecast/operator.key]
    #[arg(long, value_name = "FILE", requires = "elsewhere")]
    operator_key: Option<PathBuf>,
    /// The address of any node of the mesh, if no daemon runs here [env: ROLECAST_SEED]
    #[arg(
        long = "seed",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        requires = "elsewhere"
    )]
    seeds: Vec<String>,
    /// The file with the mesh secret, if no daemon runs here [env: ROLECAST_SECRET_FILE]
    #[arg(long, value_name = "FILE", requires = "elsewhere")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    certificates: CertificateFiles,
    /// The failure detection profile of the mesh, if no daemon runs here [default: lan]
    #[arg(long, value_enum, hide_possible_values = true, requires = "elsewhere")]
    profile: Option<MeshProfile>,
}

/// The daemon of another machine.
pub(crate) struct Host {
    /// Its host name, or its node id if it has none.
    pub(crate) name: String,
    remote: Remote,
}

impl OtherHosts {
    /// Whether another machine is named.
    pub(crate) fn is_any(&self) -> bool {
        self.on.is_some() || self.site.is_some()
    }

    /// Whether a site is named.
    pub(crate) fn is_site(&self) -> bool {
        self.site.is_some()
    }

    /// The operator's key, if there is one.
    pub(crate) fn key(&self) -> Result<Option<OperatorKey>, Failure> {
        operator::find(self.operator_key.as_deref())
    }

    /// Joins the mesh, finds the daemons that are named, and does the work with them.
    pub(crate) fn visit(
        &self,
        config: Option<PathBuf>,
        on_interrupt: OnInterrupt,
        output: &Output,
        work: impl AsyncFnOnce(Vec<Host>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let options = NodeOptions::to_visit(
            self.seeds.clone(),
            self.secret_file.clone(),
            self.certificates.clone(),
            config,
            self.profile,
        );
        let settings = options.settings(Part::Visitor("operator"), output)?;
        let seeds = settings.seeds.clone();
        with_node(
            settings,
            on_interrupt,
            output,
            async |node, mut interrupt| {
                let visit = async { work(self.find(node, &seeds).await?).await };
                tokio::select! {
                    biased;
                    () = interrupt.wait() => Ok(()),
                    result = visit => result,
                }
            },
        )
    }

    async fn find(&self, node: &Node, seeds: &[String]) -> Result<Vec<Host>, Failure> {
        let mut view = View::of(node);
        let has_one = |members: &[MemberInfo]| members.iter().any(|member| self.names(member));
        let members = view.settle(Instant::now() + FIND_WITHIN, has_one).await;
        if members.is_empty() {
            return Err(view.no_mesh(seeds, FIND_WITHIN));
        }
        let mut named: Vec<&MemberInfo> =
            members.iter().filter(|member| self.names(member)).collect();
        // A host that is named so comes before a node whose id begins so.
        let is_exact = |member: &&MemberInfo| {
            self.on
                .as_ref()
                .is_some_and(|on| member.host.eq_ignore_ascii_case(on))
        };
        if named.iter().any(is_exact) {
            named.retain(is_exact);
        }
        named.sort_by_key(|member| (&member.host, member.id));
        let wanted = match (&self.on, &self.site) {
            (Some(host), _) => format!("called {host}"),
            (None, site) => format!("in the site {}", site.as_deref().unwrap_or_default()),
        };
        if named.is_empty() {
            let daemons = list(members.iter().filter(|member| member.holds(HOST_ROLE)));
            return Err(Failure::failed(format!(
                "no daemon is {wanted}; the mesh has {daemons}"
            )));
        }
        if named.len() > 1 && self.on.is_some() {
            let daemons = list(named.into_iter());
            return Err(Failure::failed(format!(
                "several daemons are {wanted}: name one of {daemons} by its node id"
            )));
        }
        let host = |member: &MemberInfo| Host {
            name: name_of(member),
            remote: Remote::new(node, member.id),
        };
        Ok(named.into_iter().map(host).collect())
    }

    fn names(&self, member: &MemberInfo) -> bool {
        let is_called = |on: &String| {
            member.host.eq_ignore_ascii_case(on)
                || [member.addr.to_string(), member.addr.ip().to_string()].contains(on)
                || on.len() >= ID_DIGITS_MIN
                    && member.id.to_hex().starts_with(&on.to_ascii_lowercase())
        };
        member.holds(HOST_ROLE)
            && (self.on.as_ref().is_some_and(is_called) || self.site.as_ref() == Some(&member.site))
    }
}

impl Host {
    /// Asks the daemon; a failure names it.
    pub(crate) async fn ask(
        &self,
        request: &Request,
        key: Option<&OperatorKey>,
    ) -> Result<Vec<Status>, Failure> {
        let answer = self.remote.ask(request, key).await;
        answer.map_err(|why| Failure::failed(human::text(&format!("{}: {why}", self.name))))
    }
}

fn name_of(member: &MemberInfo) -> String {
    if member.host.is_empty() {
        member.id.to_string()
    } else {
        member.host.clone()
    }
}

fn list<'a>(daemons: impl Iterator<Item = &'a MemberInfo>) -> String {
    let daemon = |member: &MemberInfo| match member.site.as_str() {
        "" => format!("{} ({})", name_of(member), member.id),
        site => format!("{} ({}, in {site})", name_of(member), member.id),
    };
    match daemons.map(daemon).collect::<Vec<_>>() {
        daemons if daemons.is_empty() => "none".to_owned(),
        daemons => human::text(&daemons.join(", ")).to_string(),
    }
}

const FIND_WITHIN: Duration = Duration::from_secs(5);
/// A shorter text, such as `db`, is meant as a host's name.
const ID_DIGITS_MIN: usize = 6;
