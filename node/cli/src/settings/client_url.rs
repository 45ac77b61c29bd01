//! `ROLECAST_URL`, which the Python and TypeScript clients follow and the command does not.
//!
//! The command sends nothing to that URL. It asks its daemon where its own mesh is, and compares.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use rolecast::Node;
use rolecast::internal::NodeExt as _;
use rolecast_host::control::{self, HttpPlaces};
use tokio::net::lookup_host;
use tokio::runtime::Builder;
use tokio::time::{Instant, timeout, timeout_at};

use crate::settings::node_options::SEED_VARIABLE;
use crate::settings::url::parse_url;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

pub(crate) const URL_VARIABLE: &str = "ROLECAST_URL";
/// How long the daemon and the name service together may delay a command.
const COMPARED_WITHIN: Duration = Duration::from_secs(3);
/// A command that deletes cannot go on without the answer, so it waits longer.
const COMPARED_BEFORE_DELETING_WITHIN: Duration = Duration::from_secs(30);

/// The host and the port of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Authority {
    host: String,
    port: u16,
}

/// Warns if none of the variable's URLs seems to lead into the mesh of the daemon at this socket. Blocks.
pub(crate) fn warn_if_elsewhere(socket: &Path, output: &Output) {
    // A daemon that is down is reported later.
    if let Ok(Some(place)) = other_mesh(socket, COMPARED_WITHIN) {
        output.warn(format_args!(
            "{URL_VARIABLE} points to {place}, but this command ignores it, and uses the daemon at {}; for another mesh, pass --seed and --secret-file",
            socket.display()
        ));
    }
}

/// Fails unless the variable has no URL, or one that leads into the mesh of the daemon at this socket. Blocks.
pub(crate) fn refuse_if_elsewhere(socket: &Path) -> Result<(), Failure> {
    let other = other_mesh(socket, COMPARED_BEFORE_DELETING_WITHIN);
    match other.map_err(|why| Failure::failed(human::text(&why)))? {
        None => Ok(()),
        Some(place) => Err(refusal(
            &place,
            &format!("the daemon at {}", socket.display()),
        )),
    }
}

/// The variable's URLs, which a command compares with its mesh once it has joined, before it deletes anything.
#[derive(Clone, Debug, Default)]
pub(crate) struct UrlCheck(Vec<Authority>);

impl UrlCheck {
    pub(crate) fn of_environment() -> Self {
        let urls = std::env::var(URL_VARIABLE).unwrap_or_default();
        UrlCheck(urls.split(',').filter_map(Authority::parse).collect())
    }

    /// Fails unless there is no URL, or one that leads into the mesh of this node.
    pub(crate) async fn run(&self, node: &Node) -> Result<(), Failure> {
        let Some(first) = self.0.first() else {
            return Ok(());
        };
        let places = places_of(node).await;
        let is_among = timeout(
            COMPARED_BEFORE_DELETING_WITHIN,
            is_any_among(&self.0, &places),
        );
        if is_among.await == Ok(true) {
            Ok(())
        } else {
            Err(refusal(&first.to_string(), SEED_VARIABLE))
        }
    }
}

fn refusal(place: &str, mesh: &str) -> Failure {
    Failure::usage(format!(
        "{URL_VARIABLE} points to {place}, but this command would delete in the mesh of {mesh}, so it has done nothing: name the mesh with --seed and --secret-file, or unset {URL_VARIABLE}"
    ))
}

/// Where a program on this machine reaches the mesh of this node over HTTP.
pub(crate) async fn places_of(node: &Node) -> HttpPlaces {
    let mut places = HttpPlaces {
        urls: Vec::new(),
        machines: BTreeSet::new(),
    };
    for member in node.members_with(|_, _| false).await {
        let ip = member.addr.ip();
        // On this machine, only the port tells one mesh from another.
        let is_here = is_local(ip);
        if !is_here && member.daemon.is_none() {
            let names = [ip.to_string(), member.host].into_iter();
            places
                .machines
                .extend(names.filter(|name| !name.is_empty()));
        }
        let is_usable =
            |url: &String| is_here || Authority::parse(url).is_some_and(|url| url.is_public());
        places
            .urls
            .extend(member.http_urls.into_iter().filter(is_usable));
    }
    places
}

fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Where the variable points, if that is not known to be in the daemon's mesh. Fails if the daemon does not answer.
fn other_mesh(socket: &Path, within: Duration) -> Result<Option<String>, String> {
    let UrlCheck(wanted) = UrlCheck::of_environment();
    let Some(first) = wanted.first() else {
        return Ok(None);
    };
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("the runtime cannot be started: {error}"))?;
    let is_among = runtime.block_on(async {
        let deadline = Instant::now() + within;
        let silent = |_| format!("the daemon at {} does not answer", socket.display());
        let places = timeout_at(deadline, control::http_places(socket)).await;
        let places = places.map_err(silent)??;
        // A name that the name service does not resolve in time counts as another mesh.
        Ok(timeout_at(deadline, is_any_among(&wanted, &places)).await == Ok(true))
    });
    runtime.shutdown_background();
    is_among.map(|is_among| (!is_among).then(|| first.to_string()))
}

async fn is_any_among(wanted: &[Authority], places: &HttpPlaces) -> bool {
    let own = Vec::from_iter(places.urls.iter().filter_map(|url| Authority::parse(url)));
    let machines = &places.machines;
    let is_machine = |name: &str| machines.iter().any(|own| own.eq_ignore_ascii_case(name));
    if wanted
        .iter()
        .any(|url| own.contains(url) || is_machine(&url.host))
    {
        return true;
    }
    for url in wanted {
        let addresses = lookup_host((url.host.as_str(), url.port)).await;
        for address in addresses.into_iter().flatten() {
            let ip = address.ip();
            let is_served = |own: &Authority| own.port == url.port && own.listens_at(ip);
            if is_machine(&ip.to_string()) || own.iter().any(is_served) {
                return true;
            }
        }
    }
    false
}

impl Authority {
    fn parse(url: &str) -> Option<Self> {
        let url = parse_url(url)?;
        let is_https = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let host = url.host()?.trim_matches(['[', ']']).to_ascii_lowercase();
        (!host.is_empty()).then_some(Authority { host, port })
    }

    /// Whether it is a name that means the same on every machine.
    fn is_public(&self) -> bool {
        self.host != "localhost" && self.host.parse::<IpAddr>().is_err()
    }

    /// Whether a listener of this machine that is bound to this host gets the connections to an address.
    fn listens_at(&self, ip: IpAddr) -> bool {
        let bound = self.host.parse::<IpAddr>();
        bound.is_ok_and(|bound| bound == ip || bound.is_unspecified() && is_local(ip))
    }
}

impl fmt::Display for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "port {} of {}", self.port, human::text(&self.host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_url_leads_into_the_mesh_if_it_names_the_daemon_or_another_of_its_machines() {
        let urls = [
            "http://0.0.0.0:7480/",
            "http://[::1]:7481/",
            "https://ops.example/mesh/",
        ];
        let places = HttpPlaces {
            urls: urls.map(str::to_owned).into(),
            machines: ["192.0.2.2", "rack-7"].map(str::to_owned).into(),
        };
        for (urls, is_among) in [
            ("127.0.0.1:7480", true),
            ("http://[::1]:7481", true),
            ("https://OPS.example:443/mesh", true),
            ("http://192.0.2.2:80", true),
            ("http://192.0.2.3:7480, http://rack-7:7480", true),
            ("http://127.0.0.1:7481", false),
            ("http://192.0.2.3:7481", false),
        ] {
            let wanted = Vec::from_iter(urls.split(',').filter_map(Authority::parse));
            assert_eq!(is_any_among(&wanted, &places).await, is_among, "{urls}");
        }
    }
}
