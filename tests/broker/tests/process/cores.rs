//! A broker without a CPU limit on a machine with many cores (docs/adr/0099-large-machines.md).

use covey_codec::ReasonCode;
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, binary, free_port};
use futures::future::try_join_all;
use tokio::process::Command;

use super::memory::memory;
use super::storm::{device, manifest};
use super::{compile, folder, series};

/// Tells a process that it may use 128 cores.
const MANY_CORES: &str = "
#define _GNU_SOURCE
#include <sched.h>
int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    CPU_ZERO_S(size, set);
    for (int core = 0; core < 128; core++) CPU_SET_S(core, size, set);
    return 0;
}";

#[tokio::test]
async fn many_cores_give_a_broker_neither_more_threads_nor_more_hashes_than_its_memory_holds() -> Result<()> {
    let folder = folder().await?;
    let [file, library, data] = ["cluster.yaml", "cores.so", "data"].map(|name| folder.path().join(name));
    std::fs::write(&file, manifest()?)?;
    compile(MANY_CORES, &library).await?;
    let mut command = Command::new(binary()?);
    command.env("LD_PRELOAD", library).env_remove("TOKIO_WORKER_THREADS");
    let local = Local::start_by(command, &file, &data, free_port()?).await?;
    let (address, pid) = (local.address(0), local.pid(0)?);
    let (threads, before) = (std::fs::read_dir(format!("/proc/{pid}/task"))?.count(), memory(pid, "VmRSS:")?);

    let guesses: Vec<Options> =
        (0..40).map(|number| Options { password: Some("wrong".into()), ..device(number, number) }).collect();
    let answers = try_join_all(guesses.iter().map(|guess| Client::open(&address, guess))).await?;
    assert!(answers.iter().any(|(_, answer)| answer.reason == ReasonCode::BadUserNameOrPassword));
    // The budget of hashes is 128 MiB.
    let grown = (memory(pid, "VmHWM:")? - before) >> 20;
    assert!(grown < 160 && (16..64).contains(&threads), "{grown} MiB more, and {threads} threads at the start");
    assert_eq!(series::<u32>(&local, 0, "mqtt_broker_cpu_limit_cores").await, [16]);
    local.stop().await
}

#[tokio::test]
async fn an_invalid_number_of_threads_ends_the_start() -> Result<()> {
    for threads in ["0", "500m"] {
        let output = Command::new(binary()?)
            .args(["local", "missing.yaml"])
            .env("TOKIO_WORKER_THREADS", threads)
            .output()
            .await?;
        let said = String::from_utf8(output.stderr)?;
        assert!(!output.status.success() && said.contains(&format!("TOKIO_WORKER_THREADS is \"{threads}\"")), "{said}");
    }
    Ok(())
}
