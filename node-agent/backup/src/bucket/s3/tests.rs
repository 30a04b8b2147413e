//! The choice of the region, against a store in this process. The CLI's tests of the state use real HTTP.

use object_store::StaticCredentialProvider;
use object_store::aws::AwsCredentialProvider;
use object_store::client::HttpRequestBody;

use super::*;

const WRONG_REGION: &str = "<Error><Code>AuthorizationHeaderMalformed</Code>";
const WRONG_SIGNATURE: &str = "<Error><Code>SignatureDoesNotMatch</Code></Error>";

/// Accepts only signatures for the region `north`, and records `METHOD HOST REGION` of each request.
#[derive(Debug, Clone, Default)]
struct Store {
    status: u16,
    region_header: &'static str,
    document: String,
    requests: Arc<Mutex<Vec<String>>>,
}

#[async_trait]
impl HttpService for Store {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let region = request.headers()[AUTHORIZATION].to_str().unwrap().split('/').nth(2).unwrap();
        let host = request.uri().host().unwrap();
        self.requests.lock().unwrap().push(format!("{} {host} {region}", request.method()));

        let status = if region == "north" { 200 } else { self.status };
        let document = if request.method() == Method::HEAD { "" } else { &self.document };
        let response =
            http::Response::builder().status(status).header("x-amz-bucket-region", self.region_header);
        Ok(response.body(document.to_owned().into()).unwrap())
    }
}

/// Sends the same request twice, and returns the requests that the store has seen.
async fn send_twice(store: Store, method: Method, host: &str) -> Vec<String> {
    let credential = AwsCredential { key_id: "id".to_owned(), secret_key: "secret".to_owned(), token: None };
    let provider: AwsCredentialProvider = Arc::new(StaticCredentialProvider::new(credential));
    let credentials = Arc::new(OnceLock::from(Arc::downgrade(&provider)));
    let signer = Signer { configured: "us-east-1".to_owned(), learned: Arc::default(), credentials };
    let client = SigningClient { http: HttpClient::new(store.clone()), signer };

    let request = http::Request::builder().method(method).uri(format!("https://{host}/bucket/key"));
    let request = request.header(AUTHORIZATION, "AWS4-HMAC-SHA256").body(HttpRequestBody::empty()).unwrap();
    for _ in 0..2 {
        client.call(request.clone()).await.unwrap();
    }
    store.requests.lock().unwrap().clone()
}

#[tokio::test]
async fn region_in_the_error_is_used_from_then_on() {
    for detail in ["<Region>north</Region>", "<Message>wrong; expecting &#39;north&#39;</Message>"] {
        let store =
            Store { status: 400, document: format!("{WRONG_REGION}{detail}</Error>"), ..Store::default() };
        assert_eq!(
            send_twice(store, Method::HEAD, "store.test").await,
            [
                "HEAD store.test us-east-1",
                "GET store.test us-east-1",
                "HEAD store.test north",
                "HEAD store.test north"
            ]
        );
    }
}

#[tokio::test]
async fn aws_redirect_moves_requests_to_the_regional_host() {
    let store = Store { status: 301, region_header: "north", ..Store::default() };
    let requests = send_twice(store, Method::PUT, "s3.us-east-1.amazonaws.com").await;
    assert_eq!(requests[1..], ["PUT s3.north.amazonaws.com north"; 2]);
}

#[tokio::test]
async fn region_that_is_no_name_is_ignored() {
    let store = Store { status: 301, region_header: "example.org/", ..Store::default() };
    let requests = send_twice(store, Method::PUT, "s3.amazonaws.com").await;
    assert_eq!(requests, ["PUT s3.amazonaws.com us-east-1"; 2]);
}

#[tokio::test]
async fn region_in_the_host_name_is_kept_only_if_the_store_accepts_it() {
    let store = || Store { status: 403, document: WRONG_SIGNATURE.to_owned(), ..Store::default() };
    for host in ["s3.north.store.test", "north.store.test", "shop.compat.objectstorage.north.store.test"] {
        let expected = ["us-east-1", "north", "north"].map(|region| format!("GET {host} {region}"));
        assert_eq!(send_twice(store(), Method::GET, host).await, expected);
    }

    let expected =
        ["us-east-1", "south", "us-east-1", "south"].map(|region| format!("GET south.store.test {region}"));
    assert_eq!(send_twice(store(), Method::GET, "south.store.test").await, expected);
}
