//! Sends a message through an SMTP server.

use std::net::IpAddr;
use std::time::SystemTime;

use anyhow::Result;
use lettre::message::header::ContentType;
use lettre::transport::smtp::SUBMISSIONS_PORT;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Tokio1Executor};
use serde::Deserialize;

use super::message::Message;

/// The blueprint's `alerts.email`.
#[derive(Deserialize)]
pub(super) struct Email {
    to: String,
    from: String,
    server: String,
    port: u16,
    user: Option<String>,
    /// The reference to the password.
    pub(super) password: Option<String>,
}

impl Email {
    /// Returns the answer of a server that has accepted the message.
    pub(super) async fn send(
        &self,
        cluster: &str,
        password: Option<String>,
        message: &Message,
    ) -> Result<String> {
        // Some servers refuse a client or a message ID without a full domain name.
        let domain = self.from.rsplit('@').next().unwrap_or_default();
        let client = format!("{cluster}.{domain}");
        let id = format!("<{}@{client}>", SystemTime::UNIX_EPOCH.elapsed()?.as_nanos());

        let mail = lettre::Message::builder()
            .from(self.from.parse()?)
            .to(self.to.parse()?)
            .subject(message.title.clone())
            .message_id(Some(id))
            .header(ContentType::TEXT_PLAIN)
            .body(message.plain_text())?;

        let mut builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(self.server.clone())
            .port(self.port)
            .tls(self.tls()?)
            .hello_name(ClientId::Domain(client));
        if let Some(password) = password {
            let user = self.user.as_ref().unwrap_or(&self.from);
            builder = builder.credentials(Credentials::new(user.clone(), password));
        }

        let transport = builder.build::<Tokio1Executor>();
        let response = transport.send(mail).await?;
        Ok(format!("{} {}", response.code(), response.first_line().unwrap_or_default()))
    }

    /// A password is sent only over TLS, to a server with a valid certificate.
    fn tls(&self) -> Result<Tls> {
        let is_local =
            self.server == "localhost" || self.server.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let parameters = || TlsParameters::new(self.server.clone());

        Ok(if self.port == SUBMISSIONS_PORT {
            Tls::Wrapper(parameters()?)
        } else if self.password.is_some() {
            Tls::Required(parameters()?)
        } else if is_local {
            Tls::None
        } else {
            Tls::Opportunistic(parameters()?)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_needs_tls_on_every_port() {
        castrum_common::tls::install_provider();
        let tls = |server: &str, port, password: Option<&str>| {
            let email = Email {
                to: "ops@example.org".to_owned(),
                from: "ops@example.org".to_owned(),
                server: server.to_owned(),
                port,
                user: None,
                password: password.map(str::to_owned),
            };
            email.tls().unwrap()
        };

        assert!(matches!(tls("smtp.example.org", 465, Some("env:A")), Tls::Wrapper(_)));
        assert!(matches!(tls("smtp.example.org", 587, Some("env:A")), Tls::Required(_)));
        assert!(matches!(tls("localhost", 25, Some("env:A")), Tls::Required(_)));
        assert!(matches!(tls("smtp.example.org", 25, None), Tls::Opportunistic(_)));
        assert!(matches!(tls("127.0.0.1", 25, None), Tls::None));
    }
}
