//! Tests an interactive shell and `castrum init` against a real SSH server.

#![expect(clippy::unwrap_used, reason = "helpers of tests fail by panicking, as tests do")]

#[expect(dead_code, reason = "these tests use only some of the transport's helpers")]
#[path = "../../../providers/transport/tests/support/mod.rs"]
mod support;

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::time::Duration;

use castrum_reconcile::fleet::shell::{Terminal, shell};
use castrum_transport::{ExitStatus, Session};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use support::{Server, TIMEOUT, run};

/// Opens a pseudo-terminal. Returns the user's side and the program's side.
fn terminal() -> (File, OwnedFd) {
    let pty = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&pty).unwrap();
    unlockpt(&pty).unwrap();
    let name = ptsname(&pty, Vec::new()).unwrap().into_string().unwrap();
    let program = File::options().read(true).write(true).open(name).unwrap();
    (pty.into(), program.into())
}

fn resize(pty: &File, columns: u16, rows: u16) {
    let size = Winsize { ws_col: columns, ws_row: rows, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(pty, size).unwrap();
}

/// Reads the screen until it shows `text`.
fn wait_for(pty: &mut File, shown: &mut String, text: &str) {
    let mut buffer = [0; 4096];
    while !shown.contains(text) {
        let read = pty.read(&mut buffer);
        let length = read.unwrap_or_else(|error| panic!("{error}: no {text:?} in {shown:?}"));
        shown.push_str(&String::from_utf8_lossy(&buffer[..length]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_shell_works_and_restores_the_terminal_mode() {
    let server = Server::start();
    let session = Session::connect(&server.target(), &server.auth(), server.pinned(), TIMEOUT).await.unwrap();
    let (mut pty, program) = terminal();
    resize(&pty, 91, 31);
    let before = tcgetattr(&program).unwrap();
    let user = std::thread::spawn(move || {
        let mut shown = String::new();
        pty.write_all(b"stty size; echo on-$TERM\n").unwrap();
        wait_for(&mut pty, &mut shown, "31 91");
        wait_for(&mut pty, &mut shown, "on-vt220");
        resize(&pty, 71, 21);
        run(&["kill", "-s", "WINCH", &std::process::id().to_string()]);
        pty.write_all(b"until stty size | grep -q ^21; do sleep 0.05; done; stty size\n").unwrap();
        wait_for(&mut pty, &mut shown, "21 71");
        // Ctrl-C must be forwarded and interrupt the remote command, not this process.
        pty.write_all(b"sh -c 'echo sleeping-$((6 * 7)); exec sleep 1000'\n").unwrap();
        wait_for(&mut pty, &mut shown, "sleeping-42");
        pty.write_all(b"\x03").unwrap();
        pty.write_all(b"exit 9\n").unwrap();
        pty
    });
    let here = Terminal { input: program.try_clone().unwrap(), output: program.try_clone().unwrap() };
    let work = shell(&session, here, Some("vt220"));
    let status = tokio::time::timeout(Duration::from_secs(30), work).await.unwrap().unwrap();
    assert_eq!(status, ExitStatus::Code(9));
    let _pty = user.join().unwrap();
    let after = tcgetattr(&program).unwrap();
    assert_eq!(after.local_modes, before.local_modes);
    assert!(after.local_modes.contains(LocalModes::ECHO | LocalModes::ICANON));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminal_mode_is_restored_when_the_node_dies() {
    let mut server = Server::start();
    let session = Session::connect(&server.target(), &server.auth(), server.pinned(), TIMEOUT).await.unwrap();
    let (pty, program) = terminal();
    let here = Terminal { input: program.try_clone().unwrap(), output: program.try_clone().unwrap() };
    let death = async {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while tcgetattr(&program).unwrap().local_modes.contains(LocalModes::ECHO) {
            assert!(tokio::time::Instant::now() < deadline, "the terminal never entered raw mode");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        server.kill();
    };
    let work = tokio::time::timeout(2 * TIMEOUT, shell(&session, here, None));
    let (result, ()) = tokio::join!(work, death);
    assert!(result.unwrap().is_err());
    assert!(tcgetattr(&program).unwrap().local_modes.contains(LocalModes::ECHO));
    drop(pty);
}

/// Runs `castrum init` in the server's directory, where `box` is an alias of the server. Returns its standard error.
fn init(server: &Server, hosts: &[&str], stdin: Stdio) -> String {
    let config = format!(
        "IdentityFile {}\nHost box\n HostName 127.0.0.1\n Port {}\n",
        server.client.0.display(),
        server.port
    );
    std::fs::create_dir_all(server.path(".ssh")).unwrap();
    std::fs::write(server.path(".ssh/config"), config).unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_castrum"));
    command.current_dir(server.dir.path()).env("HOME", server.dir.path()).stdin(stdin);
    String::from_utf8(command.arg("init").args(hosts).output().unwrap().stderr).unwrap()
}

#[test]
fn init_records_a_confirmed_host_key_and_reports_duplicate_and_unfit_hosts() {
    let server = Server::start();
    let unknown = init(&server, &["root@box"], Stdio::null());
    assert!(["SHA256:", "hostKey", "known_hosts"].iter().all(|part| unknown.contains(part)), "{unknown}");

    let (mut pty, program) = terminal();
    pty.write_all(b"yes\nyes\nyes\n").unwrap();
    let direct = format!("root@127.0.0.1:{}", server.port);
    let twice = init(&server, &["root@box", &direct], program.try_clone().unwrap().into());
    assert!(twice.contains("are the same host"), "{twice}");
    assert!(!server.path("cluster.yaml").exists());

    let earlier_logins = server.logins();
    let unfit = init(&server, &[&direct], program.into());
    assert!(unfit.contains("lacks systemd"), "{unfit}");
    assert_eq!(server.logins(), earlier_logins + 1);
    let blueprint = std::fs::read_to_string(server.path("cluster.yaml")).unwrap();
    assert!(blueprint.contains(&server.host.public_line()), "{blueprint}");
}
