//! Verifies X.509-SVIDs as rustls does, without a host name: verify FOLDER BUNDLE [FOLDER BUNDLE]...
//! It prints a line for each, which is "ok" or the reason for the rejection.

use std::error::Error;

use rustls::pki_types::{pem::PemObject, CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;

fn verify(folder: &str, bundle: &str) -> Result<(), Box<dyn Error>> {
    let mut roots = rustls::RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(bundle)? {
        roots.add(root?)?;
    }
    let chain = CertificateDer::pem_file_iter(format!("{folder}/svid.pem"))?.collect::<Result<Vec<_>, _>>()?;
    #[allow(deprecated)] // the other provider takes much longer to build
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
    let leaf = ParsedCertificate::try_from(&chain[0])?;
    rustls::client::verify_server_cert_signed_by_trust_anchor(&leaf, &roots, &chain[1..], UnixTime::now(), algorithms)?;
    Ok(())
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    for pair in args.chunks(2) {
        match verify(&pair[0], &pair[1]) {
            Ok(()) => println!("ok"),
            Err(e) => println!("{e}"),
        }
    }
}
