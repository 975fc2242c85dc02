use spiffe_rustls::{TlsStatus, authorizer, mtls_client, mtls_server};
use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

type Outcome = Result<(), Box<dyn std::error::Error>>;

const PEERS: [&str; 2] = [
    "spiffe://example.org/ns/shop/sa/api",
    "spiffe://partner.example/ns/shop/sa/api",
];

async fn settled<T>(status: &TlsStatus, handshake: impl Future<Output = T>) -> T {
    let mut handshake = pin!(handshake);
    poll_fn(|cx| {
        let now = status.current();
        if now.refreshing && now.applied_revision != now.source_revision {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        handshake.as_mut().poll(cx)
    })
    .await
}

async fn answer(socket: TcpStream, server: (TlsAcceptor, TlsStatus), client: (TlsConnector, TlsStatus)) -> Outcome {
    let mut caller = settled(&server.1, server.0.accept(socket)).await?;
    let socket = TcpStream::connect("127.0.0.1:9443").await?;
    // rustls wants a server name. The verifier checks the SPIFFE ID instead.
    let name = rustls::pki_types::ServerName::try_from("api")?;
    let mut api = settled(&client.1, client.0.connect(name, socket)).await?;
    tokio::io::copy(&mut api, &mut caller).await?;
    Ok(caller.shutdown().await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let source = spiffe::X509Source::new().await?;
    let (config, status) = mtls_server(source.clone()).authorize(authorizer::exact(PEERS)?).build_with_status()?;
    let server = (TlsAcceptor::from(Arc::new(config)), status);
    let (config, status) = mtls_client(source).authorize(authorizer::exact(PEERS)?).build_with_status()?;
    let client = (TlsConnector::from(Arc::new(config)), status);
    let listener = TcpListener::bind("127.0.0.1:8443").await?;
    loop {
        let task = answer(listener.accept().await?.0, server.clone(), client.clone());
        tokio::spawn(async { task.await.unwrap_or_else(|err| eprintln!("{err}")) });
    }
}
