//! "Back" and "Reload" in a real browser.

use idempotent_runtime::testing::Fault;
use idempotent_tests::{
    wait::eventually,
    webdriver::{Browser, ENTER, TAB},
};

use crate::{
    browser_notices::{banners, send_action, serve_slowly},
    lookup::finish,
    payment::REFUSED,
    site::Site,
};

#[tokio::test]
async fn back_and_reload_show_the_result_of_a_lookup_again() {
    const MISS: &str = "//h2[.='Similar, but not what you typed']";
    const HIT: &str = "//dl[.//dd='alice' and .//code='POST /orders']//dt[.='Finished']";
    let site = Site::new();
    finish(&site, "alice", "POST /orders", "/orders", "secret").await;
    let admin = serve_slowly(&site).await;
    let browser = Browser::start().await;
    browser.open(&format!("{admin}/overview")).await;
    browser.click("//nav/a[.='Look up']").await;
    let search = format!("alice{TAB}POST orders{TAB}secret{ENTER}");
    browser.press("//input[@name='caller']", &search).await;
    browser.find(MISS).await;
    browser.click("//nav/a[.='Journals']").await;
    browser.find("//h1[.='Open journals']").await;
    browser.back().await;

    browser.click("//button[.='Open this request']").await;
    browser.find(HIT).await;
    browser.reload().await;
    browser.find(HIT).await;
    let address = browser.execute("return location.href").await.to_string();
    assert!(!address.contains("alice") && !address.contains("secret"));

    // The link leads to a new search, and no repeated search has added to the history.
    let blank_form = "//input[@name='caller' and @value='']";
    browser.click("//nav/a[.='Look up']").await;
    browser.find(blank_form).await;
    for earlier in [HIT, MISS, blank_form, "//h1[.='Overview']"] {
        browser.back().await;
        browser.find(earlier).await;
    }
}

#[tokio::test]
async fn a_reload_does_not_send_a_rejected_change_again() {
    let site = Site::new();
    let page = site.fail_payment("ada").await.page();
    let browser = Browser::start().await;
    let url = format!("{}/{page}", serve_slowly(&site).await);
    browser.open(&url).await;
    site.store.down(Fault::Fail);
    send_action(&browser, "Cancel").await;
    browser.find("//*[@role='alert']").await;

    site.store.heal();
    let is_up = async || site.runtime.health().await.is_guarded();
    eventually("the store is up", is_up).await;
    browser.reload().await;
    assert_eq!(banners(&browser).await, "");
    let found = site.look_up("ada").await;
    assert_eq!(found["journal"]["workflow"]["cancelled"], false);
}

/// Leaves the page, lets `meanwhile` run, and goes back to the page in the back/forward cache.
async fn leave_and_restore(browser: &Browser, meanwhile: impl AsyncFnOnce()) {
    let watch = "sessionStorage.restored = false;
        addEventListener('pageshow', (event) => (sessionStorage.restored = event.persisted));";
    browser.execute(watch).await;
    browser.click("//nav/a[.='Overview']").await;
    browser.find("//h1[.='Overview']").await;
    meanwhile().await;
    browser.back().await;
}

/// Waits for the element, and checks that the cache has restored an earlier page before it.
async fn find_after_restore(browser: &Browser, xpath: &str) {
    browser.find(xpath).await;
    let restored = browser.execute("return sessionStorage.restored").await;
    assert_eq!(restored, "true", "the cache was not used");
}

#[tokio::test]
async fn a_restored_page_shows_the_present_state() {
    let site = Site::new();
    let page = site.fail_payment(REFUSED).await.page();
    let steer = async |action| assert_eq!(site.steer(REFUSED, action).await.status, 204);
    let admin = serve_slowly(&site).await;
    let browser = Browser::start().await;
    browser.open(&format!("{admin}/{page}")).await;
    send_action(&browser, "Pause").await;
    browser.find("//*[@class='banner good']").await;

    leave_and_restore(&browser, async || steer("resume").await).await;
    find_after_restore(&browser, "//summary[strong='Pause']").await;
    assert_eq!(banners(&browser).await, "");

    browser.open(&format!("{admin}/journals")).await;
    leave_and_restore(&browser, async || steer("pause").await).await;
    find_after_restore(&browser, "//td/span[.='Paused']").await;
}

#[tokio::test]
async fn a_restored_page_tells_a_later_pause_from_ones_own() {
    let site = Site::new();
    let page = site.fail_payment(REFUSED).await.page();
    let browser = Browser::start().await;
    let url = format!("{}/{page}", serve_slowly(&site).await);
    browser.open(&url).await;
    send_action(&browser, "Pause").await;
    browser.find("//*[@class='banner good']").await;

    leave_and_restore(&browser, async || ()).await;
    let own = "//main[not(*[@role='status'])]//summary[contains(., 'Ends your pause')]";
    find_after_restore(&browser, own).await;

    let pause_again = async || {
        site.steer(REFUSED, "resume").await;
        site.steer(REFUSED, "pause").await;
    };
    leave_and_restore(&browser, pause_again).await;
    let warning = "//*[@class='banner warn' and contains(., 'may be a colleague')]";
    find_after_restore(&browser, warning).await;
}
