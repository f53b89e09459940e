//! Gateway lookup and HTTP requests for the subcommands that use the inference API.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use itertools::Itertools;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::multipart::Form;
use reqwest::{ClientBuilder, Method, RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::gateway_tls;
use crate::cli::admin::args::find_local_node;
use crate::cli::error::CliError;

/// As long as a gateway allows for an upload.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Above the time in which a gateway gives up on a store.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments that select a gateway.
#[derive(Debug, Args)]
pub(crate) struct GatewayArgs {
    /// Gateway URL [default: the local node's gateway]
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// PEM file of CA certificates to trust for an HTTPS --url [default: the system's]
    #[arg(long, value_name = "FILE", requires = "url")]
    ca_file: Option<PathBuf>,
    /// API key
    #[arg(
        long,
        value_name = "KEY",
        env = "STARLING_API_KEY",
        hide_env_values = true
    )]
    api_key: Option<String>,
    /// Data directory of the local node
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl GatewayArgs {
    pub(crate) fn connect(&self) -> Result<GatewayClient, CliError> {
        let (url, http) = self.find_gateway()?;
        let http = http
            .no_proxy()
            .connect_timeout(Duration::from_secs(5))
            .default_headers(self.auth_headers()?)
            .build()
            .map_err(CliError::failed)?;
        Ok(GatewayClient { http, url })
    }

    /// Returns the gateway's URL and a client that trusts its certificate.
    fn find_gateway(&self) -> Result<(String, ClientBuilder), CliError> {
        let client = reqwest::Client::builder();
        // Plain HTTP needs no root certificates, so skip loading the system's, which may be
        // missing.
        let without_roots = |client: ClientBuilder| client.tls_certs_only([]);

        if let Some(url) = self.url.as_deref().map(base_url) {
            let client = match &self.ca_file {
                _ if !url.starts_with("https:") => without_roots(client),
                Some(path) => gateway_tls::trust_ca(client, path)?,
                None => client,
            };
            return Ok((url, client));
        }

        let node = find_local_node(self.data_dir.clone()).map_err(|error| {
            CliError::Unreachable(format!("{error}; for a remote gateway, pass --url URL"))
        })?;
        let http = node.http.ok_or_else(|| {
            CliError::Unreachable(format!(
                "node {} has no gateway; pass --url or the --data-dir of a gateway node",
                node.name
            ))
        })?;

        Ok(match &node.tls_cert_file {
            Some(path) => (
                format!("https://{http}"),
                gateway_tls::pin_certificate(client, path)?,
            ),
            None => (format!("http://{http}"), without_roots(client)),
        })
    }

    /// Builds the authorization header, marked sensitive to keep it out of logs.
    fn auth_headers(&self) -> Result<HeaderMap, CliError> {
        let mut headers = HeaderMap::new();
        if let Some(key) = &self.api_key {
            let value = HeaderValue::from_str(&format!("Bearer {key}"));
            let mut value = value.map_err(|_| {
                CliError::Usage("--api-key: visible ASCII characters only".to_owned())
            })?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        Ok(headers)
    }
}

/// An entry of `/v1/models`.
#[derive(Debug, Deserialize)]
pub(crate) struct ListedModel {
    pub(crate) id: String,
    /// Unknown while the model is scaled to zero.
    pub(crate) max_model_len: Option<u32>,
}

#[derive(Deserialize)]
struct ModelList {
    data: Vec<ListedModel>,
}

/// An HTTP client for one gateway.
pub(crate) struct GatewayClient {
    http: reqwest::Client,
    /// The base URL, without `/v1`.
    pub(crate) url: String,
}

impl GatewayClient {
    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<Response, CliError> {
        let request = self.http.post(format!("{}{path}", self.url));
        send_request(request.json(body), &self.url).await
    }

    pub(crate) async fn upload(&self, path: &str, form: Form) -> Result<Response, CliError> {
        let request = self.http.post(format!("{}{path}", self.url));
        send_request(request.multipart(form).timeout(TRANSFER_TIMEOUT), &self.url).await
    }

    /// Returns `None` if the gateway has no such file.
    pub(crate) async fn download(&self, path: &str) -> Result<Option<Response>, CliError> {
        let request = self.http.get(format!("{}{path}", self.url));
        let response = send_unchecked(request.timeout(TRANSFER_TIMEOUT), &self.url).await?;
        match response.status() {
            StatusCode::NOT_FOUND => Ok(None),
            _ => check_status(response).await.map(Some),
        }
    }

    /// Sends a request without a body.
    pub(crate) async fn call(&self, method: Method, path: &str) -> Result<Response, CliError> {
        let request = self.http.request(method, format!("{}{path}", self.url));
        send_request(request.timeout(CALL_TIMEOUT), &self.url).await
    }

    /// Returns the model that `name` selects, or else the first that the gateway lists.
    pub(crate) async fn find_model(&self, name: Option<&str>) -> Result<ListedModel, CliError> {
        let mut url = Url::parse(&format!("{}/v1/models", self.url))
            .map_err(|error| CliError::Usage(format!("--url: {error}")))?;
        let Some(name) = name else {
            let first = self.get::<ModelList>(url).await?.data.into_iter().next();
            let reason = "the gateway serves no model yet: no worker is ready";
            return first.ok_or_else(|| CliError::failed(reason));
        };

        url.path_segments_mut()
            .map_err(|()| CliError::usage("--url must be an HTTP or HTTPS URL"))?
            .push(name);
        self.get(url).await
    }

    async fn get<T: DeserializeOwned>(&self, url: Url) -> Result<T, CliError> {
        let request = self.http.get(url).timeout(Duration::from_secs(10));
        let document = send_request(request, &self.url).await?.json().await;
        document.map_err(|error| CliError::Failed(format_error_chain(&error)))
    }
}

/// Strips a trailing `/v1` and defaults the scheme to `http`.
fn base_url(text: &str) -> String {
    let text = text
        .trim()
        .trim_end_matches('/')
        .trim_end_matches("/v1")
        .trim_end_matches('/');
    if text.contains("://") {
        text.to_owned()
    } else {
        format!("http://{text}")
    }
}

/// Sends a request to the gateway at `url`. Turns a non-2xx response into an error with the message
/// from its body.
async fn send_request(request: RequestBuilder, url: &str) -> Result<Response, CliError> {
    check_status(send_unchecked(request, url).await?).await
}

async fn send_unchecked(request: RequestBuilder, url: &str) -> Result<Response, CliError> {
    let unreachable_error =
        |error| CliError::Unreachable(format!("{url}: {}", format_error_chain(&error)));
    request.send().await.map_err(unreachable_error)
}

async fn check_status(response: Response) -> Result<Response, CliError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    if status == StatusCode::UNAUTHORIZED {
        return Err(CliError::failed(
            "a valid API key is needed: pass --api-key or set STARLING_API_KEY",
        ));
    }

    let body: Value = response.json().await.unwrap_or_default();
    let message = body["error"]["message"].as_str();
    Err(message.map_or_else(|| CliError::failed(status), CliError::failed))
}

/// Formats an error and its sources on one line.
pub(crate) fn format_error_chain(error: &dyn std::error::Error) -> String {
    std::iter::successors(Some(error), |&error| error.source()).join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_is_normalized() {
        for text in [
            "127.0.0.1:8000",
            "http://127.0.0.1:8000/",
            "http://127.0.0.1:8000/v1",
            " 127.0.0.1:8000/v1/ ",
        ] {
            assert_eq!(base_url(text), "http://127.0.0.1:8000");
        }
        assert_eq!(
            base_url("https://models.example/v1"),
            "https://models.example"
        );
    }
}
