//! Tests commands under different login shells, noisy startup files and forced commands.

use castrum_transport::{Chunk, ExitStatus, Limits, Session, SshErrorKind, command_line};

use crate::support::{Server, Setup, TIMEOUT};

const NOISY_STARTUP_FILES: &str = r#"set -e; cd /root; mkdir -p .config/fish
for file in .bashrc .zshenv .cshrc .config/fish/config.fish; do
    echo "sh -c 'echo Welcome; printf motd; printf warning >&2'" >$file
done"#;

async fn connect(server: &Server) -> Session {
    Session::connect(&server.target(), &server.auth(), server.pinned(), TIMEOUT).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_are_unaffected_by_the_login_shell_and_its_output() {
    let server = Server::start();
    let admin = connect(&server).await;
    let limits = Limits::default();
    admin.check(NOISY_STARTUP_FILES, (), &limits).await.unwrap();
    let word = "it's \\\\ \\' \\c \\0101 !! $HOME `id` %s\n\t\u{e9}\u{2603} ";
    let script = format!("{}; cat; printf oops >&2; exit 7", command_line(&["printf", "%s", word]).unwrap());
    let input: Vec<u8> = (0..=255).collect();
    let expected = (ExitStatus::Code(7), [word.as_bytes(), &input].concat(), b"oops".to_vec());
    for shell in ["bash", "fish", "tcsh", "zsh"] {
        let change = format!("sed -i '/^root:/s|[^:]*$|/bin/{shell}|' /etc/passwd");
        admin.check(&change, (), &limits).await.unwrap();
        let session = connect(&server).await;
        let login_shell = session.check("echo $SHELL", (), &limits).await.unwrap().stdout;
        assert_eq!(login_shell, format!("/bin/{shell}\n"));

        let command = session.as_root(&script).unwrap();
        let output = session.exec(&command, input.clone(), &limits).await.unwrap();
        assert_eq!((output.status, output.stdout.to_vec(), output.stderr.to_vec()), expected, "{shell}");

        let mut streaming = session.exec_streaming(&command, input.clone()).await.unwrap();
        let mut streamed = (ExitStatus::Code(0), Vec::new(), Vec::new());
        while let Some(chunk) = streaming.next().await.unwrap() {
            match chunk {
                Chunk::Exit(status) => streamed.0 = status,
                Chunk::Stdout(data) => streamed.1.extend(data),
                Chunk::Stderr(data) => streamed.2.extend(data),
            }
        }
        assert_eq!(streamed, expected, "{shell}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_command_is_reported_with_its_output_and_gets_no_input() {
    let config = "ForceCommand timeout 1 cat; echo Log in as admin\n".to_owned();
    let server = Server::with(&Setup { config, ..Setup::default() });
    let session = connect(&server).await;
    let buffered = session.exec("true", "hunter2", &Limits::default()).await.unwrap_err();
    let streamed = session.exec_streaming("true", "hunter2").await.err().unwrap();
    for error in [buffered, streamed] {
        assert_eq!(error.kind(), SshErrorKind::Refused);
        let message = error.to_string();
        assert!(message.contains("Log in as admin") && !message.contains("hunter2"), "{message}");
    }
}
