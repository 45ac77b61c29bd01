//! The seed decides tokio's random choices. `rust.py --from-git` adds this test to the tutorial's package, which has the flag for that.

use std::cell::RefCell;
use std::future::ready;

use rolecast_sim::Check;

/// The branches that 64 `select!`s take when both are ready.
fn branches(seed: u64) -> Vec<u8> {
    let taken = RefCell::new(Vec::new());
    Check::new().seeds(seed..seed + 1).run(|_| async {
        for _ in 0..64 {
            let branch = tokio::select! {
                () = ready(()) => 0,
                () = ready(()) => 1,
            };
            taken.borrow_mut().push(branch);
        }
    });
    taken.into_inner()
}

#[test]
fn a_seed_decides_the_branches_of_an_unbiased_select() {
    assert_eq!(branches(0), branches(0));
    assert_ne!(branches(0), branches(1));
}
