//! `csnap web`

use std::path::Path;

use csnap_admin::process;
use csnap_web::Options;
use serde_json::json;

use crate::args::Web;
use crate::output;

pub(crate) async fn run(
    dir: &Path,
    json: bool,
    Web { listen, token_file, tls_cert, tls_key }: Web,
) -> anyhow::Result<()> {
    let shutdown = process::shutdown()?;
    let print = |url: &str| {
        if json { output::json(&json!({ "url": url })) } else { output::print(&format!("open {url}\n")) }
    };
    tokio::select! {
        failed = csnap_web::serve(dir, Options { listen, token_file, tls: tls_cert.zip(tls_key) }, print) => failed,
        () = shutdown => Ok(()),
    }
}
