//! The servers that a host needs to boot the imager. They run only while at least one [`Session`] exists.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Weak};

use castrum_image::{BuiltImage, run};
use castrum_imager::{IMAGE_PATH, KernelArguments, StaticAddress};
use castrum_provider::Failure;
use ipnet::Ipv4Net;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, OnceCell, mpsc};
use tokio::task::AbortHandle;

use crate::blocking::blocking;
use crate::dnsmasq::Dnsmasq;
use crate::http::{self, Client, ISO_PATH, Registry, SCRIPT_PATH, Signal};
use crate::media;
use crate::random::random_hex;
use crate::settings::{BootMethod, DhcpMode, Host, Site};
use crate::store::{Store, create_private_dir};

/// The first IPv4 address of `interface`, with its prefix length.
pub fn interface_address(interface: &str) -> Result<Ipv4Net, Failure> {
    let shown = run(Command::new("ip").args(["-o", "-4", "address", "show", "dev", interface]), "");
    let cause = match shown.map(|text| text.split_whitespace().find_map(|word| word.parse().ok())) {
        Ok(Some(address)) => return Ok(address),
        Ok(None) => "it has no IPv4 address".to_owned(),
        Err(failure) => failure.message,
    };
    Err(Failure::invalid(format!("cannot serve hosts on interface `{interface}`: {cause}"))
        .with_hint("set the site's `interface` to this machine's interface on the hosts' network"))
}

/// Starts the site's servers on first need, and shares them among concurrent installations.
#[derive(Default)]
pub struct BootServers(Mutex<Weak<BootServer>>);

impl BootServers {
    /// Prepares the imager's boot files for `host`, and starts to serve them.
    pub async fn session(
        &self,
        site: &Site,
        store: &Store,
        imager: &BuiltImage,
        host: &Host,
    ) -> Result<Session, Failure> {
        let mut running = self.0.lock().await;
        let server = match running.upgrade() {
            Some(server) => server,
            None => Arc::new(BootServer::start(site, store, imager).await?),
        };
        *running = Arc::downgrade(&server);
        drop(running);
        Session::open(server, site, imager, host).await
    }
}

struct BootServer {
    address: Ipv4Net,
    endpoint: SocketAddr,
    registry: Registry,
    dir: PathBuf,
    http: AbortHandle,
    /// Started for the first host that boots by PXE.
    dnsmasq: OnceCell<Dnsmasq>,
    /// Only one process can serve DHCP and TFTP on an interface. Declared last, so that it is released last.
    _interface_lock: File,
}

impl BootServer {
    async fn start(site: &Site, store: &Store, imager: &BuiltImage) -> Result<Self, Failure> {
        let interface = &site.interface;
        let address = interface_address(interface)?;
        let waiting = format!("waiting for another Castrum run that installs hosts on `{interface}`");
        let interface_lock = store.lock(&format!("interface.{interface}"), &waiting).await?;
        let dir = store.dir.join("serve").join(interface);
        // A killed run leaves its files behind.
        let _ = fs::remove_dir_all(&dir);
        create_private_dir(&dir)?;

        // Port 0 picks a free port.
        let port = site.http_port.unwrap_or(0);
        let listen_error = |error| {
            let message = format!("failed to listen on {}:{port}: {error}", address.addr());
            Failure::invalid(message).with_hint("set the site's `httpPort` to a free port")
        };
        let listener = TcpListener::bind((address.addr(), port)).await.map_err(listen_error)?;
        let endpoint = listener.local_addr().map_err(listen_error)?;
        let registry = Registry::default();
        let http = tokio::spawn(http::serve(listener, registry.clone())).abort_handle();
        let dnsmasq = OnceCell::new();
        let server =
            Self { address, endpoint, registry, dir, http, dnsmasq, _interface_lock: interface_lock };
        let imager = imager.clone();
        let path = server.initramfs();
        blocking(move || media::write_initramfs(&imager, &path)).await?;
        Ok(server)
    }

    fn initramfs(&self) -> PathBuf {
        self.dir.join("initrd")
    }

    async fn start_dnsmasq(&self, site: &Site) -> Result<(), Failure> {
        let site = site.clone();
        let address = self.address;
        let registry = self.registry.clone();
        let url = format!("http://{}{SCRIPT_PATH}", self.endpoint);
        let start =
            move || Dnsmasq::start(&site, address, &url, move |mac, stage| registry.reached(mac, stage));
        self.dnsmasq.get_or_try_init(|| blocking(start)).await.map(drop)
    }

    fn update_dnsmasq(&self) -> Result<(), Failure> {
        let clients = self.registry.lock();
        let mut entries = String::new();
        for client in clients.by_token.values().filter(|client| client.pxe) {
            let lease = client.lease.map_or_default(|address| format!(",{address}"));
            let _ = writeln!(entries, "{}{lease}", client.mac);
        }
        self.dnsmasq.get().map_or(Ok(()), |dnsmasq| dnsmasq.set_hosts(&entries))
    }
}

impl Drop for BootServer {
    fn drop(&mut self) {
        self.http.abort();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// The servers' offer to one host. Dropping it withdraws the offer.
pub struct Session {
    server: Arc<BootServer>,
    token: String,
    pub signals: mpsc::UnboundedReceiver<Signal>,
}

impl Session {
    async fn open(
        server: Arc<BootServer>,
        site: &Site,
        imager: &BuiltImage,
        host: &Host,
    ) -> Result<Self, Failure> {
        let (sender, signals) = mpsc::unbounded_channel();
        let session = Self { server, token: random_hex::<16>(), signals };
        let server = &session.server;

        let network = &host.network;
        let pxe = host.boot == BootMethod::Pxe;
        let address = network.address.map(|address| address.0);
        let needs_lease = pxe && site.dhcp == DhcpMode::Server;
        let lease = if needs_lease { address.map(|address| address.addr()) } else { None };
        if let Some(lease) = lease.filter(|lease| !server.address.contains(lease)) {
            let range = server.address.trunc();
            let message =
                format!("the address {lease} is not in the network of `{}`, {range}", site.interface);
            return Err(Failure::invalid(message)
                .with_hint("correct `network.address`, or use `dhcp: proxy` or `boot: virtual-media`"));
        }

        let arguments = KernelArguments {
            base_url: session.base_url(),
            boot_mac: host.boot_mac.to_string(),
            address: address.map(|address| StaticAddress { address, gateway: network.gateway }),
            vlan: network.vlan,
        };
        let script = Some(media::imager_script(&arguments));
        let files = if pxe {
            server.start_dnsmasq(site).await?;
            [("/kernel", imager.kernel()), ("/initrd", server.initramfs())].into()
        } else {
            let imager = imager.clone();
            let initramfs = server.initramfs();
            let iso = session.iso();
            blocking(move || media::write_iso(&imager, &initramfs, &arguments, &iso)).await?;
            [(ISO_PATH, session.iso())].into()
        };

        let client =
            Client { mac: host.boot_mac.clone(), pxe, lease, script, files, seed: None, signals: sender };
        server.registry.lock().by_token.insert(session.token.clone(), client);
        server.update_dnsmasq()?;
        Ok(session)
    }

    fn base_url(&self) -> String {
        format!("http://{}/{}", self.server.endpoint, self.token)
    }

    fn iso(&self) -> PathBuf {
        self.server.dir.join(format!("{}.iso", self.token))
    }

    pub fn iso_url(&self) -> String {
        self.base_url() + ISO_PATH
    }

    pub fn endpoint(&self) -> SocketAddr {
        self.server.endpoint
    }

    /// The MAC addresses of unlisted hosts that asked for an address.
    pub fn unlisted_macs(&self) -> Vec<String> {
        self.server.registry.lock().unlisted_macs.iter().map(ToString::to_string).collect()
    }

    /// Lets the imager download the node image and the seed.
    pub fn offer_image(&self, image: PathBuf, seed: Vec<u8>) {
        if let Some(client) = self.server.registry.lock().by_token.get_mut(&self.token) {
            client.files.insert(IMAGE_PATH, image);
            client.seed = Some(seed.into());
        }
    }

    /// Withdraws the imager and the seed. If the host boots from the network again, iPXE now boots its disk.
    pub fn end_imaging(&mut self) {
        self.signals.close();
        if let Some(client) = self.server.registry.lock().by_token.get_mut(&self.token) {
            client.script = None;
            client.seed = None;
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.server.registry.lock().by_token.remove(&self.token);
        let _ = self.server.update_dnsmasq();
        let _ = fs::remove_file(self.iso());
    }
}
