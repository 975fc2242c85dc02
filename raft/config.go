package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"path/filepath"
	"time"

	hraft "github.com/hashicorp/raft"
)

// DefaultMaxHeartbeatTimeout is twice the longest delay that members had when 5,000 agents started, with a third of a
// core for each member.
const DefaultMaxHeartbeatTimeout = 4 * time.Second

// Config is what a node needs. The zero value of each timing field means its default.
type Config struct {
	// ID names this member for all time. Address is where the others dial it.
	ID, Address string
	// Dir is this node's own folder, made with mode 0700 if absent; the folder above it must exist.
	Dir string
	// Machine is driven by the log, from inside Open on.
	Machine StateMachine
	// Listener gives authenticated connections of other members. The node owns it: Close closes it.
	Listener net.Listener
	// Dial makes an authenticated connection to the member with this id at the address. It MUST fail when
	// another answers there; an empty id takes whichever member answers.
	Dial func(ctx context.Context, id, address string) (net.Conn, error)
	// Peer names the authenticated member at the other end of a connection from Listener or Dial, or "" if it is
	// unknown. If Peer is nil, members' reports of their own addresses are ignored.
	Peer func(net.Conn) string
	// Info describes this member to the others in at most MaxInfo bytes; Health returns it. It is called often and MUST
	// NOT block. It may be nil.
	Info func() []byte
	// Check, if set, is called on the leader before a command enters the log. If it fails, the command is refused with
	// ErrRefused and that error's text.
	Check func(cmd []byte) error
	// BeforeAppend, if set, is called on the leader after Check. It may propose commands that must come first, and is
	// then called for those too, with their context. If it fails, the proposal is repeated as without a leader.
	BeforeAppend func(ctx context.Context) error
	// Impaired, if set, says why this member cannot do a leader's work although Raft works, for example because its
	// audit log hangs. If that lasts, it hands leadership to a member that can. It MUST NOT block.
	Impaired func() error
	// Peers are further addresses to try if all known addresses of the other members are out of date.
	Peers []string
	// Bootstrap makes this member the first of a new cluster if its folder is empty, and is ignored otherwise.
	Bootstrap bool
	// Log gets raft's warnings and errors. Nil discards them.
	Log *slog.Logger
	// Proposed is told how long each Propose took, and Applied each ApplyBatch. They MUST NOT block, and may be nil.
	Proposed func(time.Duration, error)
	Applied  func(time.Duration)

	// HeartbeatTimeout is how long a follower waits for a leader before it asks for votes; the actual wait
	// is random, and up to a quarter longer. An election is repeated after once to twice this. At least 20 ms; default
	// 1 s, or MaxHeartbeatTimeout if that is less.
	HeartbeatTimeout time.Duration
	// MaxHeartbeatTimeout is how far that timeout grows while heartbeats come late. The lease grows by as much.
	// Default DefaultMaxHeartbeatTimeout; a value up to HeartbeatTimeout keeps both fixed.
	MaxHeartbeatTimeout time.Duration
	// LeaseTimeout is how long a leader goes on without hearing from a quorum; not above HeartbeatTimeout,
	// which is the default.
	LeaseTimeout time.Duration
	// LeaderWait bounds how long a request waits for a leader to take it; default 10 s.
	LeaderWait time.Duration
	// RPCTimeout bounds one exchange with another member, and connecting; default 5 s. A large request gets more
	// time while it advances.
	RPCTimeout time.Duration

	// StableFor is how long a new member must have been reachable and caught up before it gets its vote;
	// default 2 s.
	StableFor time.Duration
	// RemoveDeadAfter is how long a member must be unreachable before the leader removes it, provided that a majority
	// and three voters remain. A new leader starts counting again. It is 0 for never, or at least ten
	// HeartbeatTimeouts.
	RemoveDeadAfter time.Duration

	// SnapshotThreshold is how many log entries make a snapshot worth taking; default 8192. A large state also waits
	// until they have half its size.
	SnapshotThreshold uint64
	// SnapshotInterval is how often that is checked (up to twice this, at random, and more rarely while snapshots
	// fail); default 30 s.
	SnapshotInterval time.Duration
	// TrailingLogs is how many entries stay in the log behind a snapshot, for followers that lag; default 10240.
	TrailingLogs uint64
	// PurgeAfter is how long what an Eraser has erased may stay in the log and in snapshots; default 15 minutes.
	PurgeAfter time.Duration

	// These apply to a Machine that is Comparable.

	// Witness, if set, is a file outside Dir in which the member also notes how far it has applied its log. If Dir is
	// replaced by an older copy, the member then does not vote until it has caught up.
	Witness string

	// CompareInterval is how often the member compares its state with the voters'; default 10 s.
	CompareInterval time.Duration
	// DivergedDir receives a copy of the data before a rebuild discards it; default "diverged" in Dir.
	DivergedDir string
	// SaveWithCopy, if set, adds synced files to the folder of such a copy. The rebuild waits until it succeeds.
	SaveWithCopy func(ctx context.Context, dir string) error
	// Rebuilt, if set, is called once the rebuilt state is complete. The member stays stale until it succeeds. It MUST
	// be safe to repeat.
	Rebuilt func(context.Context) error

	commitTimeout time.Duration // raft's fallback for a lost commit notice; default 100 ms, longer in its test
	faults        faults        // nil outside the simulation
}

// withDefaults validates and fills in what is zero.
func (c Config) withDefaults() (Config, error) {
	var errs []error
	need := func(ok bool, what string) {
		if !ok {
			errs = append(errs, errors.New(what))
		}
	}
	need(c.ID != "", "ID is empty")
	need(c.Address != "", "Address is empty")
	need(c.Dir != "", "Dir is empty")
	need(c.Machine != nil, "Machine is nil")
	need(c.Listener != nil, "Listener is nil")
	need(c.Dial != nil, "Dial is nil")
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	c.MaxHeartbeatTimeout = cmp.Or(c.MaxHeartbeatTimeout, DefaultMaxHeartbeatTimeout)
	c.HeartbeatTimeout = cmp.Or(c.HeartbeatTimeout, min(time.Second, c.MaxHeartbeatTimeout))
	c.MaxHeartbeatTimeout = max(c.MaxHeartbeatTimeout, c.HeartbeatTimeout)
	c.LeaseTimeout = cmp.Or(c.LeaseTimeout, c.HeartbeatTimeout)
	c.LeaderWait = cmp.Or(c.LeaderWait, 10*time.Second)
	c.RPCTimeout = cmp.Or(c.RPCTimeout, 5*time.Second)
	c.StableFor = cmp.Or(c.StableFor, 2*time.Second)
	c.SnapshotInterval = cmp.Or(c.SnapshotInterval, 30*time.Second)
	c.CompareInterval = cmp.Or(c.CompareInterval, 10*time.Second)
	c.DivergedDir = cmp.Or(c.DivergedDir, filepath.Join(c.Dir, "diverged"))
	c.PurgeAfter = cmp.Or(c.PurgeAfter, 15*time.Minute)
	c.commitTimeout = cmp.Or(c.commitTimeout, 100*time.Millisecond)
	c.SnapshotThreshold = cmp.Or(c.SnapshotThreshold, 8192)
	c.TrailingLogs = cmp.Or(c.TrailingLogs, 10240)
	need(c.HeartbeatTimeout >= 20*time.Millisecond, "HeartbeatTimeout is below 20ms")
	need(c.LeaseTimeout >= 5*time.Millisecond && c.LeaseTimeout <= c.HeartbeatTimeout,
		"LeaseTimeout is not between 5ms and HeartbeatTimeout")
	need(c.CompareInterval > 0, "CompareInterval is negative")
	need(c.StableFor > 0, "StableFor is negative")
	need(c.RemoveDeadAfter == 0 || c.RemoveDeadAfter >= 10*c.HeartbeatTimeout,
		"RemoveDeadAfter is below ten times HeartbeatTimeout")
	need(c.LeaderWait > 0 && c.RPCTimeout > 0 && c.SnapshotInterval > 0,
		"LeaderWait, RPCTimeout or SnapshotInterval is negative")
	if err := errors.Join(errs...); err != nil {
		return c, fmt.Errorf("checking raft configuration: %w", err)
	}
	return c, nil
}

func (c Config) hraft(restore bool, notify chan<- bool) *hraft.Config {
	h := hraft.DefaultConfig()
	h.LocalID = hraft.ServerID(c.ID)
	h.HeartbeatTimeout = c.HeartbeatTimeout
	h.ElectionTimeout = c.HeartbeatTimeout
	h.LeaderLeaseTimeout = c.LeaseTimeout
	h.CommitTimeout = c.commitTimeout
	h.MaxAppendEntries, h.BatchApplyCh = maxBatch, true // one goroutine hands over a whole batch
	h.SnapshotThreshold = math.MaxUint64                // see keepCompacting
	h.TrailingLogs = c.TrailingLogs
	// A removed member goes on as a follower without a vote: its state is then stale, which Staleness says.
	h.ShutdownOnRemove = false
	h.NoLegacyTelemetry = true
	h.NoSnapshotRestoreOnStart = !restore
	h.NotifyCh = notify
	h.Logger = newHCLog(c.Log, slog.LevelError, nil)
	return h
}
