// Package raft replicates a log of opaque commands between the members and drives one state machine with
// it: the log and the snapshots on disk, the members' transport, membership, and the forwarding of writes to
// the leader, so that a write can be made on any member. It does not know what the commands mean.
//
// hashicorp/raft is the consensus; this package decides what it leaves open. In the order of a start:
//
//   - Open checks every record of the log before raft reads one (package disk), and refuses a folder that
//     belongs to another member, that another process uses, or whose state machine knows more than the log.
//   - After a crash the state machine gets again what it had of the log, without a leader (applied.go).
//   - Members speak over connections that are authenticated before they come here. The first byte tells
//     raft's own RPCs from forwarded requests (listen.go, forward.go, serve.go).
//   - A new member is added without a vote and gets one when it has caught up (members.go), so that a joiner
//     that never comes up cannot take the quorum of a small cluster with it.
//   - Staleness counts from the last time that a majority confirmed this member's state, not from the last
//     heartbeat: a member that is connected but behind is stale (fresh.go).
//   - A leader whose disk hangs hands leadership to another member (watchdog.go). Followers replace one
//     through which a majority cannot read or write (confidence.go).
//
// DESIGN.md in this folder argues the parts where correctness is not obvious.
package raft

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft/disk"
)

var (
	// ErrNoLeader: no leader took the request in time; nothing was changed, and trying again is right.
	ErrNoLeader = errors.New("no leader")
	// ErrUnknownOutcome: the request was sent and the answer is lost; it may or may not have been carried
	// out, now or a little later. Read before trying again.
	ErrUnknownOutcome = errors.New("unknown outcome")
	// ErrTooLarge: the command has more than MaxCommand bytes; nothing was changed.
	ErrTooLarge = errors.New("command too large")
	// ErrRefused: the leader refused the request (a change of the membership, a command that Config.Check does
	// not let pass); nothing was changed, and trying again is useless.
	ErrRefused = errors.New("refused by the leader")
	// ErrClosed: the node is closing or closed; nothing was changed.
	ErrClosed = errors.New("raft node closed")
)

// MaxCommand is the largest command, in bytes, that Propose takes.
const MaxCommand = 4 << 20

// Node is one member's part of the replicated log. All methods can be called concurrently.
type Node struct {
	cfg  Config
	self hraft.ServerID
	log  *slog.Logger

	// Made by Open in this order, undone by Close in reverse.
	folder    *disk.Folder
	logs      *disk.Log      // the log of folder
	failStop  *disk.FailStop // logs, as raft writes it
	fsm       *fsm
	mux       *mux
	transport *transport
	raft      *hraft.Raft
	started   chan struct{} // closed once raft is set, for the goroutines that it starts itself

	leeway    *leeway
	fresh     freshness
	watchdog  watchdog
	lead      leadership
	out       dialer       // the connection to the leader for forwarded requests
	peers     contacts     // connections to each member, for what members ask each other
	addresses *addressBook // where each member was last
	removal   removal      // whether this member was removed
	lastRun   lastRun      // what the state machine had applied before this start
	admission admission    // who was a member
	purges    purges
	agreement agreement
	terms     termHistory

	succession succession
	confidence confidence
	duplicates duplicates
	proposals  chan *proposal // see runBatches

	instance string       // tells this run from others of the member
	opened   time.Time    // when Open was called
	replayed atomic.Int64 // Stats.Replayed

	ctx    context.Context // ends when Close stops the goroutines
	cancel context.CancelFunc
	wg     sync.WaitGroup // the node's own goroutines
	wgMu   sync.Mutex     // held to start one, and to end ctx

	changing  waitLock // held from reading the membership until the resulting change is made
	proposing waitLock // held to give raft commands, and over a transfer of leadership; taken after changing

	failOnce sync.Once
	failed   chan struct{} // closed when the node has stopped by itself
	failure  error         // set before failed is closed

	inflight  gauge // requests given to raft or being answered
	serving   gauge // connections with other members' requests
	closing   atomic.Bool
	goodbye   chan struct{} // closed to tell peers to send their requests elsewhere
	closeOnce sync.Once
	closeErr  error
}

// Open starts the node: it takes the folder, checks the log, brings the state machine up to the newest
// snapshot if it is behind it, and joins in. The caller closes it with Close.
//
// Errors wrap durable.ErrLocked when another process uses the folder, durable.ErrLoose for loose permissions,
// disk.ErrCorrupt naming the entry when the log is damaged, and disk.ErrForeign when the folder is another member's.
func Open(cfg Config) (_ *Node, err error) {
	cfg, err = cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	n := &Node{
		cfg: cfg, self: hraft.ServerID(cfg.ID), log: cfg.Log, opened: time.Now(), leeway: newLeeway(cfg),
		failed: make(chan struct{}), goodbye: make(chan struct{}), proposals: make(chan *proposal, maxServed),
		started: make(chan struct{}), changing: newWaitLock(), proposing: newWaitLock(), instance: rand.Text(),
	}
	n.ctx, n.cancel = context.WithCancel(context.Background())
	n.inflight.init()
	n.serving.init()
	n.out.init(n)
	n.peers.init(n)
	n.removal.init()
	n.duplicates.init(n)
	n.confidence.n = n
	n.succession.wake, n.watchdog.wrote = retry.NewSignal(), retry.NewSignal()
	defer func() {
		if err != nil {
			n.undo()
		}
	}()
	if n.folder, err = disk.Open(cfg.Dir, cfg.ID, newHCLog(cfg.Log, slog.LevelError, nil)); err != nil {
		return nil, err
	}
	if err := durable.CheckFence(cfg.Dir); err != nil {
		return nil, err
	}
	n.logs = n.folder.Log
	if err := n.resumeRebuild(); err != nil {
		return nil, fmt.Errorf("rebuilding the diverged state in %s: %w", cfg.Dir, err)
	}
	if err := n.loadDoubts(); err != nil {
		return nil, err
	}
	n.loadTerms()
	n.addresses = newAddressBook(cfg.ID)
	n.loadAddresses()
	n.fsm = newFSM(cfg.Machine, n.fail)
	n.fsm.timed, n.fsm.onPersist = cfg.Applied, n.rememberLogTerms
	n.purges.wake, n.purges.noted, n.fsm.onChanged = retry.NewSignal(), n.folder.PurgeDue(), n.noteErasures
	restore, err := n.checkStart()
	if err != nil {
		return nil, fmt.Errorf("checking raft directory %s: %w", cfg.Dir, err)
	}
	n.lastRun = n.loadApplied()
	n.mux = newMux(n)
	n.transport = newTransport(n)
	n.fsm.onCommitted, n.fsm.onConfigured = n.transport.committed, n.configured
	if err := n.start(restore); err != nil {
		return nil, err
	}
	return n, nil
}

// spawn runs f in a goroutine that Close waits for, unless the node is closing already.
func (n *Node) spawn(f func()) {
	n.wgMu.Lock()
	defer n.wgMu.Unlock()
	if n.ctx.Err() == nil {
		n.wg.Go(f)
	}
}

// await waits for raft's answer, or for the end of the node: raft leaves some questions open when it shuts down.
func (n *Node) await(f hraft.Future) error { return awaitFuture(n.ctx, f) }

// awaitFuture returns ErrClosed if ctx ends first.
func awaitFuture(ctx context.Context, f hraft.Future) error {
	done := make(chan error, 1)
	go func() { done <- f.Error() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ErrClosed
	}
}

// fail records why the node cannot go on; Run returns it.
func (n *Node) fail(err error) {
	n.failOnce.Do(func() {
		n.log.Error("this member is stopping because of a Raft error; fix the cause, and start the member again",
			"error", err)
		n.failure = err
		close(n.failed)
	})
}

// hasFailed reports whether the node has stopped by itself.
func (n *Node) hasFailed() bool { return retry.Closed(n.failed) }

// Run waits until ctx ends (nil) or the node cannot go on by itself: the state machine stopped, the
// listener failed, or another process runs as this member. It closes nothing.
func (n *Node) Run(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-n.ctx.Done():
		return ErrClosed
	case <-n.failed:
		return fmt.Errorf("running raft: %w", n.failure)
	}
}

// Close hands leadership over, if this member has it, and stops. Requests that are under way get their
// answer first, new ones ErrClosed; other members' wait for the next leader. Close takes at most a few
// heartbeat timeouts when the others answer.
func (n *Node) Close() error {
	n.closeOnce.Do(func() {
		n.closing.Store(true)
		if n.raft != nil {
			// 1. Answer the accepted requests, so that no caller is left with an unknown outcome.
			n.inflight.drain(2 * n.leeway.current())
			// 2. The connections still work: the next leader may need this member's vote.
			n.handOver()
			// 3. Answer later requests as not executed before their connections close.
			close(n.goodbye)
			n.serving.drain(n.cfg.HeartbeatTimeout)
		}
		n.closeErr = n.undo()
	})
	return n.closeErr
}

// handOver gives leadership to the most advanced other voter, if there is one.
func (n *Node) handOver() {
	if n.raft.State() != hraft.Leader || n.failStop.Broken() { // a failed write may have ended raft's main goroutine
		return
	}
	if len(n.otherVoters()) == 0 {
		return
	}
	if _, err := n.transferNow(""); err != nil {
		n.log.Warn("leadership transfer failed; the other members will elect a leader", "error", err)
	}
}

// undo undoes Open in reverse, from wherever it got to.
func (n *Node) undo() error {
	n.wgMu.Lock()
	n.cancel()
	n.wgMu.Unlock()
	n.out.close()
	n.peers.close()
	if n.raft != nil {
		stopped := n.raft.Shutdown()
		// Raft's goroutines may be in an exchange with a member that does not answer: end it.
		n.mux.Close()
		if err := stopped.Error(); err != nil {
			n.log.Warn("stopping raft failed", "error", err)
		}
	}
	if n.transport != nil {
		n.transport.Close()
	} else if n.cfg.Listener != nil {
		n.cfg.Listener.Close()
	}
	n.wg.Wait()
	if n.folder == nil {
		return nil
	}
	if err := n.folder.Close(); err != nil {
		return fmt.Errorf("closing raft: %w", err)
	}
	return nil
}
