//! Drives headless Chromium through the W3C WebDriver interface (JSON over HTTP).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::ports::free_port;
use crate::support::{nodejs, size, web};

/// Page timeout, generous enough for a shared machine.
const PATIENCE: Duration = Duration::from_secs(90);

/// Timeout for one call to the driver. The start of the browser and a run of axe-core take longest.
const CALL_PATIENCE: Duration = Duration::from_secs(270);

/// Polling interval for page content.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// WebDriver's errors for an action that did not happen, because its element is missing, replaced, hidden or covered.
const NOT_READY: [&str; 4] =
    ["no such element", "stale element reference", "element not interactable", "element click intercepted"];

/// Keys, in WebDriver's code points.
pub const ENTER: char = '\u{E007}';
pub const LEFT: char = '\u{E012}';

/// The name, width and height of each size of a page.
pub const SIZES: [(&str, u32, u32); 2] = [("phone", 390, 844), ("desk", 1280, 900)];

/// Returns the words that lie on two lines. In a link, a hyphen is part of a word. Code, data and strings that are too
/// long for a phone may break anywhere.
const FIND_BROKEN_WORDS: &str = r"
    const broken = [];
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    for (let text; (text = texts.nextNode()); ) {
        if (text.parentElement.closest('code, pre, .id, caption, thead')) continue;
        const words = text.parentElement.closest('a') ? /[\w-]+/g : /[a-z]+/gi;
        const checked = text.data.replace(/\S{18,}/g, (long) => ' '.repeat(long.length));
        for (const word of checked.matchAll(words)) {
            const range = new Range();
            range.setStart(text, word.index);
            range.setEnd(text, word.index + word[0].length);
            if (new Set([...range.getClientRects()].map((box) => box.top)).size > 1) broken.push(word[0]);
        }
    }
    return broken;";

/// An `XPath` condition for the elements of the open dialog, or else for those outside all dialogs.
const IN_REACH: &str =
    "[ancestor::dialog[@open] or not(//dialog[@open] or ancestor::dialog)][not(ancestor-or-self::*[@hidden])]";

/// Returns the actions of the visible buttons that open a dialog.
const FIND_DIALOGS: &str = "
    const buttons = [...document.querySelectorAll('button[data-act]:enabled')]
        .filter((button) => button.checkVisibility() && button.textContent.endsWith('…'));
    return [...new Set(buttons.map((button) => button.dataset.act))];";

/// Lets the next click through only if it reaches the given element, and sets `isClickDue` until then.
///
/// WebDriver first measures where an element is, and then clicks there. It reports success even if a refresh has moved
/// the element in between. Only an option is chosen without the mouse.
const GUARD_CLICK: &str = "
    const [element] = arguments;
    removeEventListener('click', window.clickGuard, { capture: true });
    window.isClickDue = element.tagName !== 'OPTION';
    window.clickGuard = (event) => {
        if (element.contains(event.target)) isClickDue = false;
        if (!isClickDue) return;
        event.preventDefault();
        event.stopPropagation();
    };
    addEventListener('click', clickGuard, { capture: true });";

/// A browser with an empty profile, closed when dropped.
pub struct Browser {
    driver: Child,
    /// The driver's URL, with the session path appended once there is a session.
    url: String,
    profile: TempDir,
}

impl Browser {
    /// Starts a browser that resolves `name` to this machine, as in DNS rebinding.
    pub fn start(name: &str) -> Self {
        let port = free_port();
        let driver = Command::new("chromedriver").arg(format!("--port={port}")).stdout(Stdio::null()).spawn();
        let driver = driver.expect("chromedriver (Debian: apt-get install chromium chromium-driver)");
        let profile = tempfile::tempdir().unwrap();
        let url = format!("http://{}", SocketAddr::from(([127, 0, 0, 1], port)));
        let mut browser = Self { driver, url, profile };
        let begun = Instant::now();
        while web::get(format!("{}/status", browser.url)).call().is_err() {
            assert!(begun.elapsed() < PATIENCE, "chromedriver does not answer");
            std::thread::sleep(Duration::from_millis(50));
        }
        let mut arguments = vec![
            "--headless".to_owned(),
            "--disable-gpu".to_owned(),
            "--disable-quic".to_owned(),
            "--no-first-run".to_owned(),
            // Prevent update checks and requests to the vendor's hosts.
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
            "--ignore-certificate-errors".to_owned(),
            "--window-size=1280,900".to_owned(),
            format!("--user-data-dir={}", browser.profile.path().display()),
            format!("--host-resolver-rules=MAP {name} 127.0.0.1"),
        ];
        if rustix::process::geteuid().is_root() {
            // Chromium does not start as root with its sandbox; other users keep it.
            arguments.push("--no-sandbox".to_owned());
        }
        let options = json!({ "args": arguments, "prefs": { "download.default_directory": browser.downloads() } });
        let timeouts = json!({ "script": CALL_PATIENCE.as_secs() * 1000 });
        let wanted = json!({ "browserName": "chrome", "timeouts": timeouts, "goog:chromeOptions": options });
        let session = browser.call("POST", "/session", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        browser.url += &format!("/session/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        self.try_call(method, path, body).unwrap_or_else(|error| panic!("{method} {path}: {error:#}"))
    }

    /// Returns WebDriver's value, or its description of the error.
    fn try_call(&self, method: &str, path: &str, body: &Value) -> Result<Value, Value> {
        let agent: ureq::Agent =
            web::config().timeout_global(Some(CALL_PATIENCE)).http_status_as_error(false).build().into();
        let body = if method == "POST" { body.to_string() } else { String::new() };
        let request = ureq::http::Request::builder().method(method).uri(format!("{}{path}", self.url));
        let mut answer = agent.run(request.body(body).unwrap()).unwrap();
        let value = answer.body_mut().with_config().limit(64 << 20).read_json::<Value>().unwrap()["value"].take();
        if answer.status().is_success() { Ok(value) } else { Err(value) }
    }

    pub fn open(&self, url: &str) {
        self.call("POST", "/url", &json!({ "url": url }));
    }

    /// Runs `script` in the page and returns its result, awaiting a promise.
    pub fn run(&self, script: &str) -> Value {
        self.call("POST", "/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until the text of the first element that matches `selector` satisfies `wanted`, and returns it.
    pub fn wait(&self, selector: &str, wanted: impl Fn(&str) -> bool) -> String {
        self.wait_property(selector, "innerText", wanted)
    }

    /// Like [`Self::wait`], for another property of the element.
    pub fn wait_property(&self, selector: &str, property: &str, wanted: impl Fn(&str) -> bool) -> String {
        let script = format!("return document.querySelector({selector:?})?.{property} ?? ''");
        self.repeat(selector, || match self.run(&script) {
            Value::String(text) if wanted(&text) => Ok(text),
            other => Err(other),
        })
    }

    /// Repeats `attempt` until it succeeds. On timeout, panics with its last result and the page's text.
    ///
    /// Meanwhile the page is told to refresh without waiting for its timer. That happens ever more rarely, because a
    /// page discards the response to a refresh when the next one has begun.
    fn repeat<T>(&self, selector: &str, attempt: impl Fn() -> Result<T, Value>) -> T {
        let begun = Instant::now();
        let mut next_refresh = LOOK_EVERY;
        loop {
            let last = match attempt() {
                Ok(value) => return value,
                Err(last) => last,
            };
            if begun.elapsed() > PATIENCE {
                self.picture("console-failed");
                let page = self.run("return document.body.innerText");
                panic!("{selector} still gives {last}; the page:\n{}", page.as_str().unwrap());
            }
            if begun.elapsed() >= next_refresh {
                self.run("document.dispatchEvent(new Event('visibilitychange'))");
                next_refresh = 2 * begun.elapsed();
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Calls `action` with WebDriver's reference to an element, until the element can take it.
    /// A selector that starts with a slash is an `XPath`.
    fn act(&self, selector: &str, action: impl Fn(&Value) -> Result<(), Value>) {
        let using = if selector.starts_with('/') { "xpath" } else { "css selector" };
        let attempt = || action(&self.try_call("POST", "/element", &json!({ "using": using, "value": selector }))?);
        let assert_not_ready = |error: &Value| {
            assert!(NOT_READY.iter().any(|name| error["error"] == *name), "{selector}: {error:#}");
        };
        self.repeat(selector, || attempt().inspect_err(assert_not_ready));
    }

    fn send(&self, element: &Value, command: &str, body: &Value) -> Result<(), Value> {
        let id = element.as_object().unwrap().values().next().unwrap().as_str().unwrap();
        self.try_call("POST", &format!("/element/{id}/{command}"), body).map(drop)
    }

    /// Clicks an element exactly once, when it is visible, enabled and not covered.
    pub fn click(&self, selector: &str) {
        self.act(selector, |element| {
            self.try_call("POST", "/execute/sync", &json!({ "script": GUARD_CLICK, "args": [element] }))?;
            self.send(element, "click", &json!({}))?;
            if self.run("return window.isClickDue") == true {
                println!("a click has missed {selector}");
                return Err(json!({ "error": "element click intercepted" }));
            }
            Ok(())
        });
    }

    /// Gives an element the focus, and presses keys.
    pub fn type_in(&self, selector: &str, keys: &str) {
        self.act(selector, |element| self.send(element, "value", &json!({ "text": keys })));
    }

    /// Clicks the first button or link whose text starts with `text`.
    pub fn press(&self, text: &str) {
        self.click(&format!("//*[self::a or self::button][starts-with(normalize-space(), {text:?})]{IN_REACH}"));
    }

    /// Replaces the text of the first field whose label starts with `label`.
    pub fn fill(&self, label: &str, text: &str) {
        let field = format!("{}//input", labeled(label));
        self.act(&field, |element| self.send(element, "clear", &json!({})));
        self.type_in(&field, text);
    }

    /// Chooses an option, by its value or its text, in the first list whose label starts with `label`.
    pub fn choose(&self, label: &str, option: &str) {
        self.click(&format!("{}//option[@value={option:?} or normalize-space()={option:?}]", labeled(label)));
    }

    /// Drags the mouse across an element, between two distances from its center, in pixels.
    pub fn drag(&self, selector: &str, from: i32, to: i32) {
        let origin = self.call("POST", "/element", &json!({ "using": "css selector", "value": selector }));
        let at = |x| json!({ "type": "pointerMove", "origin": origin, "x": x, "y": 0 });
        let [down, up] = ["pointerDown", "pointerUp"].map(|step| json!({ "type": step, "button": 0 }));
        let mouse = json!({ "type": "pointer", "id": "mouse", "actions": [at(from), down, at(to), up] });
        self.call("POST", "/actions", &json!({ "actions": [mouse] }));
    }

    /// Sets the size of the page, in pixels. A window cannot be as narrow as a phone.
    pub fn resize(&self, width: u32, height: u32) {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call(
            "POST",
            "/goog/cdp/execute",
            &json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": metrics }),
        );
    }

    /// Asserts that axe-core finds no serious or critical barrier in the page as it is now.
    pub fn assert_accessible(&self, page: &str) {
        if self.run("return 'axe' in window") == false {
            let path = nodejs::modules().join("node_modules/axe-core/axe.min.js");
            self.run(&std::fs::read_to_string(path).expect("axe-core (scripts/test.sh --full installs it)"));
        }
        // Preloading would only fetch style sheets again, for rules that are not serious.
        let violations = self.run(
            "return axe.run({ resultTypes: ['violations'], preload: false }).then(({ violations }) => violations
                .filter(({ impact }) => impact === 'serious' || impact === 'critical')
                .flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`)))",
        );
        assert!(violations == json!([]), "{page}: {violations:#}");
    }

    /// Asserts that the page is accessible, is not wider than the window, and breaks no word or name in the middle.
    pub fn assert_usable(&self, page: &str) {
        self.illustrate(page);
        self.assert_accessible(page);
        let overflow =
            "return [...document.querySelectorAll('html, dialog')].some((box) => box.scrollWidth > box.clientWidth)";
        assert_eq!(self.run(overflow), false, "{page} is wider than the window");
        assert_eq!(self.run(FIND_BROKEN_WORDS), json!([]), "{page} breaks words");
    }

    /// Opens each kind of dialog that the page offers, asserts that it is usable, and cancels it.
    ///
    /// A dialog is only wider on a desk than on a phone, so that size is left to the long tier.
    pub fn assert_dialogs_usable(&self, page: &str) {
        if size(true, false) && self.run("return innerWidth > 700") == true {
            return;
        }
        for action in self.run(FIND_DIALOGS).as_array().unwrap() {
            let action = action.as_str().unwrap();
            self.click(&format!("button[data-act={action}]:enabled:not([hidden])"));
            self.wait("dialog[open] h2", |title| !title.is_empty());
            self.assert_usable(&format!("{page}-{action}"));
            self.click("#request-cancel");
        }
    }

    /// Like [`Self::assert_usable`], on a phone and then on a desk.
    pub fn assert_usable_at_both_sizes(&self, page: &str) {
        for (size, width, height) in SIZES {
            self.resize(width, height);
            self.assert_usable(&format!("{page}-{size}"));
        }
    }

    /// Sets the time zone of the pages that are opened later, by its IANA name.
    pub fn set_time_zone(&self, name: &str) {
        let command = json!({ "cmd": "Emulation.setTimezoneOverride", "params": { "timezoneId": name } });
        self.call("POST", "/goog/cdp/execute", &command);
    }

    pub fn downloads(&self) -> PathBuf {
        self.profile.path().join("downloads")
    }

    /// Saves a screenshot for people to look at, but only in a run with full sizes.
    pub fn illustrate(&self, name: &str) {
        if size(false, true) {
            self.picture(name);
        }
    }

    /// Saves a screenshot in the test output directory.
    fn picture(&self, name: &str) {
        let path = crate::support::scratch_dir().join(format!("{name}.png"));
        let picture = self.call("GET", "/screenshot", &Value::Null);
        std::fs::write(&path, STANDARD.decode(picture.as_str().unwrap()).unwrap()).unwrap();
        println!("{}", path.display());
    }
}

fn labeled(label: &str) -> String {
    format!("//label[starts-with(normalize-space(), {label:?})]{IN_REACH}")
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Close the browser first, or it would outlive its driver.
        let _ = ureq::delete(&self.url).call();
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

#[test]
#[ignore = "needs Chromium"]
fn click_reaches_only_its_button_when_the_page_shifts() {
    let browser = Browser::start(super::REBOUND);
    browser.open("about:blank");
    browser.run(
        "document.body.innerHTML = '<button id=late hidden>Button</button><button id=wanted>Button</button>';
        window.clicked = [];
        addEventListener('click', (event) => clicked.push(event.target.id));
        addEventListener('mousemove', () => (late.hidden = false));",
    );
    browser.click("#wanted");
    assert_eq!(browser.run("return clicked"), json!(["wanted"]));
}
