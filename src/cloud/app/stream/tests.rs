//! Tests subscribers of the live stream, with and without a socket.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::feed::LINE_BYTES_MAX;
use super::*;

fn event(gateway: &str, n: usize) -> LiveEvent {
    let line = Bytes::from(format!("{{\"n\":{n}}}"));
    LiveEvent {
        lane: "telemetry".into(),
        gateway: Some(gateway.into()),
        device: None,
        ty: Some("reading".into()),
        line,
    }
}

fn of_gateway(gateway: &str) -> Filter {
    Filter { gateway: Some(gateway.into()), ..Filter::default() }
}

/// Returns the pending messages of `feed`, without keep-alives.
async fn receive(feed: &mut Subscription) -> Vec<String> {
    let mut out = VecDeque::new();
    feed.fill(&mut out).await;
    let texts = out.iter().map(|bytes| String::from_utf8(bytes.to_vec()).unwrap());
    texts.filter(|text| !text.starts_with(':')).map(|text| text.split("\nid").next().unwrap().to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn live_subscriber_gets_matching_events_and_keep_alives() {
    let live = LiveStream::default();
    assert!(!live.is_active());
    let mut feed = live.subscribe(Transport::Sse, of_gateway("a"), None).unwrap();
    assert!(live.is_active() && live.listeners() == 1);
    for (i, gateway) in ["a", "b", "a"].into_iter().enumerate() {
        live.send(event(gateway, i));
    }
    assert_eq!(receive(&mut feed).await, ["data: {\"n\":0}", "data: {\"n\":2}"]);
    let pump = live.clone().pump(CancellationToken::new());
    let busy = async {
        loop {
            live.send(event("b", 3));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    let begun = Instant::now();
    tokio::select! {
        messages = receive(&mut feed) => assert!(messages.is_empty()),
        () = pump => panic!("it ended"),
        () = busy => {}
    }
    assert_eq!(begun.elapsed().as_secs(), KEEP_ALIVE.as_secs(), "also while other subscribers get events");
    drop(feed);
    assert_eq!(live.listeners(), 0);
}

#[tokio::test(start_paused = true)]
async fn live_subscriber_with_selective_filter_does_not_lag() {
    let live = LiveStream::default();
    let mut feed = live.subscribe(Transport::Sse, of_gateway("a"), None).unwrap();
    assert!(receive(&mut feed).await.is_empty(), "only that it listens");
    (0..1000).for_each(|i| live.send(event("b", i)));
    live.send(event("a", 1000));
    assert_eq!(receive(&mut feed).await, ["data: {\"n\":1000}"]);
}

#[tokio::test(start_paused = true)]
async fn live_stream_ends_when_subscriber_loses_authorization() {
    let live = LiveStream::default();
    let mut feed = live.subscribe(Transport::Sse, of_gateway("a"), None).unwrap();
    let may_stay = Arc::new(AtomicBool::new(true));
    let begun = Instant::now();
    let asked = may_stay.clone();
    feed.only_while(move || asked.load(Ordering::Relaxed));
    let mut out = VecDeque::new();
    while feed.fill(&mut out).await {
        may_stay.store(begun.elapsed() < KEEP_ALIVE * 2, Ordering::Relaxed);
        live.send(event("a", 1));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(begun.elapsed().as_secs(), 3 * KEEP_ALIVE.as_secs());
}

#[tokio::test]
async fn reconnecting_live_subscriber_resumes_or_gets_lag_notice() {
    let live = LiveStream::default();
    let mut feed = live.subscribe(Transport::Sse, Filter::default(), None).unwrap();
    live.send(event("a", 1));
    receive(&mut feed).await;
    let at = feed.at;
    drop(feed);
    live.send(event("a", 2));
    let mut feed = live.subscribe(Transport::Sse, Filter::default(), Some(at)).unwrap();
    assert_eq!(receive(&mut feed).await, ["data: {\"n\":2}"]);
    drop(feed);

    // No subscriber joined between two checks.
    let joined = live.clear_if_idle(0);
    assert!(live.is_active());
    live.clear_if_idle(joined);
    assert!(!live.is_active());
    let mut feed = live.subscribe(Transport::Sse, Filter::default(), Some(at)).unwrap();
    assert_eq!(receive(&mut feed).await, ["event: lagged\ndata: {\"skipped\":null}"]);
}

#[tokio::test]
async fn slow_live_subscriber_gets_lag_notices_and_is_then_dropped() {
    let live = LiveStream::default();
    let mut feed = live.subscribe(Transport::Sse, Filter::default(), None).unwrap();
    let large = Bytes::from(vec![b'x'; LINE_BYTES_MAX]);
    let flood = || (0..1000).for_each(|i| live.send(LiveEvent { line: large.clone(), ..event("a", i) }));
    let mut times = 0;
    loop {
        flood();
        let first = receive(&mut feed).await.swap_remove(0);
        if first.starts_with("event: dropped") {
            break;
        }
        assert!(first.starts_with("event: lagged\ndata: {\"skipped\":"), "{first:.99}");
        times += 1;
        assert!(times <= LAGS_MAX, "never dropped");
    }
    assert_eq!(times, LAGS_MAX);
    let mut fresh = live.subscribe(Transport::Sse, Filter::default(), None).unwrap();
    assert!(receive(&mut fresh).await.is_empty(), "others are not disturbed");
}

#[tokio::test]
async fn live_stream_enforces_its_subscriber_limit() {
    let live = LiveStream::with_capacity(1, StreamMetrics::new(&Metrics::default()));
    let join = || live.subscribe(Transport::WebSocket, Filter::default(), None);
    let first = join().unwrap();
    assert_eq!(join().unwrap_err(), SubscriberLimitError(1));
    drop(first);
    assert!(join().is_ok());
}

/// The two ends of a connection.
async fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (ours, theirs) = tokio::join!(listener.accept(), TcpStream::connect(listener.local_addr().unwrap()));
    (ours.unwrap().0, theirs.unwrap())
}

/// Reads the next frame, which must be shorter than 126 bytes, and returns its first byte and payload.
async fn frame(stream: &mut TcpStream) -> (u8, String) {
    let first = stream.read_u8().await.unwrap();
    let len = stream.read_u8().await.unwrap();
    let mut payload = vec![0; len.into()];
    stream.read_exact(&mut payload).await.unwrap();
    (first, String::from_utf8_lossy(&payload).into_owned())
}

#[tokio::test]
async fn websocket_stream_sends_events_answers_pings_and_closes_cleanly() {
    let live = LiveStream::default();
    let stopping = CancellationToken::new();
    let (ours, mut theirs) = pair().await;
    let feed = live.subscribe(Transport::WebSocket, of_gateway("a"), None).unwrap();
    // A ping that arrived with the request, followed by text that is ignored.
    let early = vec![0x89, 0x81, 0, 0, 0, 0, b'1'];
    let story = async {
        assert_eq!(frame(&mut theirs).await, (0x8A, "1".to_owned()));
        let (kind, text) = frame(&mut theirs).await;
        assert!(kind == 0x81 && text.starts_with("{\"event\":\"listening\",\"id\":\""), "{text}");
        theirs.write_all(&[0x81, 0x81, 0, 0, 0, 0, b'x', 0x89, 0x81, 0, 0, 0, 0, b'2']).await.unwrap();
        assert_eq!(frame(&mut theirs).await, (0x8A, "2".to_owned()));
        live.send(event("b", 1));
        live.send(event("a", 2));
        let (_, text) = frame(&mut theirs).await;
        assert!(text.ends_with("-2\",\"data\":{\"n\":2}}"), "{text}");
        stopping.cancel();
        let (kind, text) = frame(&mut theirs).await;
        assert!(kind == 0x88 && text.contains("the server is shutting down"), "{text}");
    };
    tokio::join!(socket::serve(ours, early, feed), live.clone().pump(stopping.clone()), story);
    assert_eq!(theirs.read(&mut [0; 9]).await.unwrap(), 0);
    assert_eq!(live.listeners(), 0);
}

#[tokio::test]
async fn disconnected_live_subscriber_is_removed_immediately() {
    for goodbye in [&[0x88, 0x80, 0, 0, 0, 0][..], &[0xFF, 0xFF], &[]] {
        let live = LiveStream::default();
        let (ours, mut theirs) = pair().await;
        let feed = live.subscribe(Transport::WebSocket, Filter::default(), None).unwrap();
        let story = async {
            theirs.write_all(goodbye).await.unwrap();
            // The peer may have closed already.
            let _ = theirs.shutdown().await;
        };
        tokio::time::timeout(Duration::from_secs(60), async {
            tokio::join!(socket::serve(ours, Vec::new(), feed), story)
        })
        .await
        .unwrap();
        assert_eq!(live.listeners(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_live_subscriber_is_dropped() {
    let live = LiveStream::default();
    let (ours, _theirs) = pair().await;
    let feed = live.subscribe(Transport::WebSocket, Filter::default(), None).unwrap();
    // Many times the size of both kernel socket buffers.
    let large = Bytes::from(vec![b'x'; LINE_BYTES_MAX]);
    (0..BATCH_MAX).for_each(|i| live.send(LiveEvent { line: large.clone(), ..event("a", i) }));
    let served = socket::serve(ours, Vec::new(), feed);
    tokio::time::timeout(Duration::from_secs(3600), served).await.unwrap();
    assert_eq!(live.0.metrics.dropped.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn tls_live_subscriber_is_dropped_only_after_it_stalls() {
    let live = LiveStream::default();
    let (ours, mut theirs) = tokio::io::duplex(1 << 10);
    let feed = live.subscribe(Transport::WebSocket, Filter::default(), None).unwrap();
    live.send(LiveEvent { line: vec![b'x'; LINE_BYTES_MAX].into(), ..event("a", 1) });
    let served = async {
        tokio::time::timeout(Duration::from_secs(3600), encrypted::serve(ours, feed)).await.unwrap();
        Instant::now()
    };
    // The client reads most of the event within a minute and then stalls.
    let reads = async {
        for _ in 0..60 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert!(theirs.read(&mut [0; 1 << 10]).await.unwrap() > 0, "it was dropped");
        }
        Instant::now()
    };
    let (ended, last) = tokio::join!(served, reads);
    assert_eq!(((ended - last).as_secs(), live.0.metrics.dropped.get()), (socket::STALL_MAX.as_secs(), 1));
}
