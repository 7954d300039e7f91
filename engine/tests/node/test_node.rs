//! Starts an engine node in the simulator.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Once};
use std::time::Duration;

use engine::node::{BypassPolicy, Core, JournalLocation, NodeConfig, node_mailboxes, start};
use engine_metadata::Settings;
use engine_runtime::io::sim::{NodeId, World};
use engine_runtime::limits::DELETION_STEP_BYTES;

/// Enables log output if `CORELOG_LOG` holds a filter.
fn init_logging() {
    static INIT: Once = Once::new();
    let Ok(levels) = std::env::var("CORELOG_LOG") else { return };
    INIT.call_once(|| tracing_subscriber::fmt().with_env_filter(levels).with_ansi(false).init());
}

/// A handle to a simulated node, valid until the node crashes.
#[derive(Clone, Default)]
pub(crate) struct TestNode {
    cores: Rc<RefCell<BTreeMap<usize, Core>>>,
    is_ready: Rc<Cell<bool>>,
    /// The error with which the startup has failed.
    pub(crate) error: Rc<RefCell<Option<String>>>,
}

impl TestNode {
    /// Returns the default test configuration with `shards` shards.
    pub(crate) fn config(shards: usize) -> NodeConfig {
        NodeConfig {
            data_dirs: vec!["/data".into()],
            retired_dirs: 0,
            metadata_dir: None,
            cluster_id: None,
            initial_records: Vec::new(),
            journal_location: JournalLocation::DataDirs,
            deletion_step_bytes: DELETION_STEP_BYTES,
            node_id: 1,
            shards,
            network_cores: 0,
            journal_bytes: 64 << 20,
            initial_journal_bytes: None,
            memory_bytes: 64 << 20,
            settings: Settings::new(1, BTreeMap::new()).expect("the defaults are valid"),
            accept_loss: false,
            journal_bypass: BypassPolicy::Off,
            snapshot_after_bytes: None,
            metadata_entry_bytes: None,
            remote_store: None,
            journal_iops: None,
            min_zero_copy_bytes: None,
            descriptors: None,
            max_disk: None,
            cluster: None,
        }
    }

    /// Starts the node. After registration, `begin` runs on core 0, and the node then becomes ready. If startup fails,
    /// the error is printed and the node never becomes ready.
    pub(crate) fn start<F: Future<Output = ()>>(
        world: &World,
        node: NodeId,
        config: NodeConfig,
        begin: impl Fn(Core) -> F + 'static,
    ) -> TestNode {
        init_logging();
        let (config, begin, this) = (Arc::new(config), Rc::new(begin), TestNode::default());
        let mut mailboxes: Vec<_> = node_mailboxes(&config).into_iter().map(Some).collect();
        world.start(node, config.cores(), |io| {
            let mailbox = mailboxes[io.core()].take().expect("a core starts once");
            let (config, begin, this) = (config.clone(), begin.clone(), this.clone());
            async move {
                let number = io.core();
                let core = match start(io, mailbox, config).await {
                    Ok(core) => core,
                    Err(error) => {
                        this.error.replace(Some(error.to_string()));
                        return println!("core {number} failed to start: {error}");
                    }
                };
                if number < core.serving_cores() {
                    this.cores.borrow_mut().insert(number, core.clone());
                }
                if number == 0 {
                    let registered = core.register(Vec::new(), None).await;
                    if registered.is_some_and(|registered| registered.is_ok()) {
                        begin(core).await;
                        this.is_ready.set(true);
                    }
                }
                std::future::pending().await
            }
        });
        this
    }

    /// Returns core 0, or `None` if the node is not ready.
    pub(crate) fn core(&self) -> Option<Core> {
        self.cores.borrow().get(&0).filter(|_| self.is_ready.get()).cloned()
    }

    /// Returns the cores that own partitions.
    pub(crate) fn cores(&self) -> Vec<Core> {
        self.cores.borrow().values().cloned().collect()
    }

    /// Runs the simulation until the node is ready, and returns core 0.
    pub(crate) fn ready(&self, world: &World) -> Core {
        assert!(
            world.run_until(Duration::from_secs(60), || self.core().is_some()),
            "the node did not become ready within 60 s"
        );
        self.core().expect("the node is ready")
    }
}
