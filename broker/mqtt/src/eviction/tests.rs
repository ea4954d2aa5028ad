use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;

const ALL: Demand = Demand { excess: usize::MAX, tolerated: 0 };

/// Returns the KiB of the victims among clients with these users and KiB.
fn chosen(clients: &[(u32, usize)], excess: usize, tolerated: usize) -> Vec<usize> {
    let clients =
        clients.iter().map(|&(user, size)| Measured { user, bytes: size << 10, reserved: 0, client: size }).collect();
    let demand = Demand { excess: excess << 10, tolerated: tolerated << 10 };
    victims(clients, demand).into_iter().map(|victim| victim.client).collect()
}

#[test]
fn the_largest_client_of_the_largest_user_goes_first() {
    let clients = [(1, 40), (2, 100), (1, 50), (3, 3), (1, 30), (1, 20), (3, 3), (4, 4)];
    // User 1 holds 140, then 90, 50 and 20.
    assert_eq!(chosen(&clients, 1000, 0), [50, 100, 40, 30, 20, 4]);
}

#[test]
fn an_eviction_ends_when_the_excess_is_freed_or_the_rest_is_tolerated() {
    let clients = [(1, 3), (1, 10), (1, 20), (1, 30)];
    for (excess, tolerated, count) in [(0, 0, 0), (30, 0, 1), (31, 0, 2), (99, 60, 0), (99, 30, 1), (99, 29, 2)] {
        assert_eq!(chosen(&clients, excess, tolerated).len(), count, "{excess}, {tolerated}");
    }
}

#[test]
fn reserved_room_makes_a_client_large_but_does_not_count_as_freed() {
    let clients = [(200_000, 190_000), (50_000, 0), (40_000, 0)];
    let clients = clients.map(|(bytes, reserved)| Measured { user: 1, bytes, reserved, client: () });
    let victims = victims(clients.into(), Demand { excess: 20_000, tolerated: 0 });
    assert_eq!(victims.iter().map(|victim| victim.bytes).collect::<Vec<_>>(), [200_000, 50_000]);
}

/// Returns a registered socket that no task serves, and its other end.
async fn socket(eviction: &Eviction) -> (Arc<Footprint>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (eviction.register(Some(listener.accept().await.unwrap().0)), client)
}

/// Writes 10 kB to the socket, and waits until the footprint counts them as unread bytes.
async fn fill(footprint: &Footprint, client: &mut TcpStream) {
    let before = footprint.bytes();
    client.write_all(&[7; 10_000]).await.unwrap();
    let arrived = async {
        while footprint.bytes() < before + 10_000 {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_mins(1), arrived).await.expect("the bytes are not counted");
}

async fn expect_reset(mut client: TcpStream) {
    let read = timeout(Duration::from_mins(1), client.read_u8()).await.expect("the socket is open");
    assert_eq!(read.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_socket_is_measured_and_reset_without_its_task() {
    let eviction = Eviction::default();
    let ((full, mut client), (idle, _client)) = (socket(&eviction).await, socket(&eviction).await);
    fill(&full, &mut client).await;
    assert_eq!(eviction.evict(ALL), 1);
    assert_eq!(full.socket().unwrap_err().kind(), std::io::ErrorKind::OutOfMemory);
    expect_reset(client).await;
    idle.check().unwrap();
}

#[tokio::test]
async fn an_evicted_client_keeps_its_socket_only_while_that_is_empty() {
    let eviction = Eviction::default();
    let (footprint, mut client) = socket(&eviction).await;
    footprint.set_tls_bytes(MIN_BYTES);
    assert_eq!(eviction.evict(ALL), 1);
    fill(&footprint, &mut client).await;
    assert_eq!(eviction.evict(ALL), 0);
    expect_reset(client).await;
}

#[test]
fn a_census_counts_the_clients_and_frees_those_that_have_left() {
    let eviction = Eviction::default();
    let mut clients: Vec<_> = (0..1000).map(|_| eviction.register(None)).collect();
    for client in &clients {
        client.set_tls_bytes(7);
        client.set_buffers(1, 3);
    }
    clients.truncate(2);
    assert_eq!(eviction.census(), Census { clients: 2, tls_bytes: 14, rule_bytes: 0, reserved_bytes: 6 });
    assert!(eviction.clients.lock().capacity() <= 4);
}

/// With the counts of its `Arc` it takes 112 bytes, a size class of jemalloc.
#[test]
fn a_footprint_keeps_its_size_class() {
    assert!(size_of::<Footprint>() <= 96, "{}", size_of::<Footprint>());
}
