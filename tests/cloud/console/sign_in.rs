//! Signing in with a link, staying signed in, and signing out.

use super::REBOUND;
use super::browser::Browser;
use crate::support::server::Server;

#[test]
#[ignore = "needs Chromium and axe-core"]
fn link_survives_a_preview_and_signs_in_desk_and_phone() {
    let server = Server::init();
    let link = server.said.split_whitespace().find(|word| word.contains("/#/sign-in/")).expect("a sign-in link");
    let desk = server.url();
    // Under another name, the browser has other cookies.
    let phone = format!("https://127.0.0.1:{}", server.api_port);
    let browser = Browser::start(REBOUND);
    let follow = |link: &str| {
        browser.open(&format!("https://{REBOUND}:{}/", server.api_port));
        browser.run(&format!(
            "const link = Object.assign(document.createElement('a'), {{ id: 'chat', href: {link:?}, text: 'link' }});
            document.body.prepend(link)"
        ));
        browser.click("#chat");
        browser.wait_property("body", "baseURI", |address| !address.is_empty() && !address.contains(REBOUND));
    };

    // This preview even runs the scripts.
    browser.open(&link.replace(&desk, &phone));
    browser.wait("body", |text| text.contains("This link works once"));
    browser.assert_usable_at_both_sizes("console-sign-in-link");
    follow(link);
    browser.click("#sign-in");
    browser.wait("#who", |text| text == "admin");
    assert_eq!(
        browser.run("return document.cookie + sessionStorage.length + localStorage.length + location.hash"),
        "00#/"
    );

    browser.click("#phone");
    browser.click("#request-send");
    let phone_link = browser.wait("#phone-link", |text| text.contains("/#/sign-in/"));
    browser.assert_usable_at_both_sizes("console-phone-link");
    browser.wait_property("#request-answer canvas", "ariaLabel", |label| label.contains("QR code"));
    follow(&link.replace(&desk, &phone));
    browser.click("#sign-in");
    browser.wait("#token-error", |text| text.contains("already used"));
    follow(&phone_link.replace(&desk, &phone));
    browser.click("#sign-in");
    browser.wait("#who", |text| text == "admin");

    for console in [&phone, &desk] {
        follow(&format!("{console}/#/alerts"));
        browser.wait("#who", |text| text == "admin");
    }
    browser.click("#token");
    browser.wait("body", |text| text.contains("tidegate operators link"));
    follow(&format!("{phone}/#/alerts"));
    browser.wait("body", |text| text.contains("tidegate operators link"));
}
