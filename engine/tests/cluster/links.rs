//! Tests of framing and timeouts on one inter-node connection.

use std::io::ErrorKind;
use std::net::SocketAddr;

use bytes::Bytes;
use engine_replication::message::Message;
use engine_runtime::io::sim::{Faults, World};
use engine_runtime::io::{Class, Io, Stream};
use engine_runtime::link::connection::{LINK_TIMEOUT, Outbox};
use engine_runtime::link::field::{Decoder, Field};
use engine_runtime::link::frame::{self, HEADER_BYTES, Sender};
use engine_runtime::link::reader::FrameReader;

use crate::cluster::{encode_frame, ms};

/// Runs `test` with the sending and the receiving end of a connection.
fn with_connection(seed: u64, test: impl AsyncFnOnce(Io, Stream, Stream) + 'static) {
    let world = World::new(seed, Faults::none());
    let node = world.add_node();
    let address = SocketAddr::new(world.address(node), 9093);
    world.block_on(node, |io| async move {
        let listener = io.listen(address).await.expect("the port is free");
        let (sending, accepted) = futures_lite::future::zip(io.connect(address), listener.accept()).await;
        test(io, sending.expect("the node listens"), accepted.expect("a peer connects").0).await;
    });
}

fn encode(message: &Bytes) -> Vec<Bytes> {
    encode_frame(&Sender::default(), message)
}

async fn read(reader: &mut FrameReader<'_>) -> Result<Bytes, ErrorKind> {
    reader.read(|_| Some(usize::MAX)).await.map(|(_, message, _)| message).map_err(|error| error.kind())
}

#[test]
fn frames_survive_any_split() {
    for seed in 0..12 {
        with_connection(seed, async |io, sending, receiving| {
            let size = |number| match number {
                30 => 3 << 20,
                _ => io.random_u64() % [10, 300, 5_000, 20_000][io.random_u64() as usize % 4],
            };
            let messages: Vec<Bytes> = (0..60u8).map(|number| vec![number; size(number) as usize].into()).collect();
            let keep_alive = vec![frame::keep_alive(&Sender::default(), Default::default())];
            let chunks: Vec<_> = messages.iter().flat_map(|it| [keep_alive.clone(), encode(it)].concat()).collect();
            let (mut rest, writer) = (Bytes::from(chunks.concat()), io.clone());
            io.spawn(Class::Foreground, async move {
                while !rest.is_empty() {
                    let bytes = 1 + writer.random_u64() as usize % [70, 20_000][writer.random_u64() as usize % 2];
                    sending.write(vec![rest.split_to(bytes.min(rest.len()))]).await.expect("the peer reads");
                    writer.sleep(ms(1)).await;
                }
            });
            assert_eq!(read(&mut FrameReader::unbuffered(&io, &receiving)).await.as_ref(), Ok(&messages[0]));
            let mut reader = FrameReader::new(&io, &receiving);
            for message in &messages[1..] {
                assert_eq!(read(&mut reader).await.as_ref(), Ok(message));
            }
            assert_eq!(read(&mut reader).await, Err(ErrorKind::UnexpectedEof));
        });
    }
}

#[test]
fn keep_alive_times_do_not_depend_on_when_a_link_opened() {
    for delay in [130, 370] {
        with_connection(0, async move |io, sending, receiving| {
            io.sleep(ms(delay)).await;
            let outbox = Outbox::default();
            let receive = async { receiving.read(bytes::BytesMut::with_capacity(1)).await.0.map(drop) };
            futures_lite::future::or(receive, outbox.write_to(&io, &sending, Default::default))
                .await
                .expect("no faults");
            assert!(io.now().0 / 1_000_000 % 500 < 20);
        });
    }
}

#[test]
fn only_the_header_of_a_rejected_sender_is_read() {
    with_connection(0, async |io, sending, receiving| {
        sending.write(encode(&vec![1; 500].into())).await.expect("the socket has capacity");
        io.sleep(ms(100)).await;
        let before = receiving.unread_bytes();
        assert!(FrameReader::new(&io, &receiving).read::<Bytes>(|_| None).await.is_err());
        assert_eq!(before - receiving.unread_bytes(), HEADER_BYTES);
    });
}

#[test]
fn small_frames_share_a_read_and_only_waiting_counts_as_silence() {
    with_connection(0, async |io, sending, receiving| {
        sending.write(vec![encode(&Bytes::new()).concat().repeat(10).into()]).await.expect("the socket has capacity");
        let mut reader = FrameReader::new(&io, &receiving);
        for number in 0..10 {
            io.sleep(ms(2_000)).await;
            assert_eq!(read(&mut reader).await, Ok(Bytes::new()));
            assert!(number < 2 || receiving.unread_bytes() == 0);
        }
        let began = io.now();
        assert_eq!(read(&mut reader).await, Err(ErrorKind::TimedOut));
        assert!((LINK_TIMEOUT..LINK_TIMEOUT + ms(10)).contains(&io.now().since(began)));
    });
}

#[test]
fn derived_checksum_leaves_the_frame_unchanged() {
    let batch = |&size: &usize| {
        let mut batch: Vec<u8> = (0..size).map(|at| if at < 61 { 0 } else { at as u8 }).collect();
        let crc = crc32c::crc32c(&batch[21..]);
        batch[8..12].copy_from_slice(&(size as u32 - 12).to_be_bytes());
        batch[16] = 2;
        batch[17..21].copy_from_slice(&crc.to_be_bytes());
        assert!(wire::record::batches(&batch).all(|batch| batch.is_ok_and(|batch| batch.crc_ok())));
        batch
    };
    let sizes: [&[usize]; 6] = [&[100], &[70_000], &[], &[4_096], &[80, 5_000, 4_096, 90, 4_095, 9_000, 70], &[99; 50]];
    let chunks: Vec<Bytes> = sizes.iter().map(|sizes| sizes.iter().flat_map(batch).collect()).collect();
    let (id, append) = Field::get(&mut Decoder::new(vec![0; 500].into(), Default::default()))
        .expect("zeros are a valid partition id and append header");
    let appends = vec![(id, (append, chunks)); 2];
    let derived = encode_frame(&Sender::default(), &Message::Appends(appends.clone()));
    assert!(derived == encode_frame(&Sender::default(), &(1u8, appends)));
}
