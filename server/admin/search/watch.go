package search

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/rpc"
)

// Changes have three origins: the replicated state, this member (its agents and its audit log), and the same at the
// other members. The last two are followed only while somebody watches. A member passes on only its own, so nothing
// circles, and the records of reads count for nothing, so a console that reads after each change comes to rest.

const (
	// pause follows each message. Changes during it go into the next one.
	pause = 500 * time.Millisecond
	// maxWatchers bounds the streams of admins, and separately those of members.
	maxWatchers = 64
)

// kinds is a set of kinds of changes, in the order of kindNames.
type kinds uint32

const (
	ofEntries kinds = 1 << iota
	ofAgents
	ofKubeClusters
	ofAuthorities
	ofRotation
	ofMembers
	ofSeal
	ofFederation
	ofIntentions
	ofSecrets
	ofDatabases
	ofRefusals
	ofTraffic
	ofAudit
	ofRevocations
	ofRoles
	everything = ofRoles<<1 - 1
	// ofAgentState includes the rotation, which waits for agents.
	ofAgentState = ofAgents | ofRotation
	// ofOwn is what only one member knows.
	ofOwn = ofAgentState | ofRefusals | ofTraffic | ofAudit
)

var kindNames = []string{
	"entries", "agents", "kube-clusters", "authorities", "rotation", "members", "seal", "federation", "intentions",
	"secrets", "databases", "refusals", "traffic", "audit", "revocations", "roles",
}

func (k kinds) names() (out []string) {
	for i, name := range kindNames {
		if k&(1<<i) != 0 {
			out = append(out, name)
		}
	}
	return out
}

func kindsNamed(names []string) (k kinds) {
	for i, name := range kindNames {
		k |= kinds(1 << i).when(slices.Contains(names, name))
	}
	return k
}

func (k kinds) when(yes bool) kinds {
	if yes {
		return k
	}
	return 0
}

// watchers are the open streams.
type watchers struct {
	wake    retry.Signal  // Run has followers to start or to end
	stopped chan struct{} // closed when Run ends

	mu              sync.Mutex
	admins, members map[*watcher]struct{}
}

type watcher struct {
	wake    retry.Signal
	pending kinds // guarded by watchers.mu
}

func newWatchers() watchers {
	return watchers{
		wake: retry.NewSignal(), stopped: make(chan struct{}),
		admins: map[*watcher]struct{}{}, members: map[*watcher]struct{}{},
	}
}

// tell notifies the admins and, of this member's own changes, the other members. It never waits for them.
func (ws *watchers) tell(k kinds, own bool) {
	if k == 0 {
		return
	}
	ws.mu.Lock()
	defer ws.mu.Unlock()
	add := func(to map[*watcher]struct{}) {
		for w := range to {
			if w.pending|k != w.pending {
				w.pending |= k
				w.wake.Notify()
			}
		}
	}
	if add(ws.admins); own {
		add(ws.members)
	}
}

// Apply takes changes of the state.
func (s *Service) Apply(changes []identity.Change) {
	var k kinds
	for i := range changes {
		c := &changes[i]
		s.corpus.apply(c)
		k |= ofRevocations.when(c.Revocation != "") | ofRoles.when(c.Scope != "" || c.RoleBinding != "")
		k |= everything.when(c.Reset) | ofEntries.when(c.OldEntry != nil || c.NewEntry != nil) |
			ofIntentions.when(c.OldIntention != nil || c.NewIntention != nil) | ofAgents.when(c.Agent != nil) |
			ofKubeClusters.when(c.KubeCluster != "") | (ofAuthorities | ofAgents).when(c.Bundle) |
			ofMembers.when(c.Members || c.Level) | ofSeal.when(c.Seal) | ofRotation.when(c.Rotation) |
			ofFederation.when(c.Federation != "") | ofSecrets.when(c.Secret != "" || c.SecretPolicy != "") |
			ofDatabases.when(c.Database != "")
	}
	if s.watchers.tell(k, false); k&ofMembers != 0 {
		s.watchers.wake.Notify()
	}
}

// AgentChanged is push.Config.AgentChanged.
func (s *Service) AgentChanged() { s.watchers.tell(ofAgentState, true) }

// WatchChanges tells an admin what changed. Package rpc ends the stream with the admin's SVID or role.
func (s *Service) WatchChanges(_ *adminv1.WatchChangesRequest,
	stream grpc.ServerStreamingServer[adminv1.Changes]) error {
	return s.serveWatcher(stream, s.watchers.admins, everything)
}

// WatchOwn tells another member what changed here. The stream ends with its connection, after about a minute.
func (s *Service) WatchOwn(_ *adminv1.WatchChangesRequest, stream grpc.ServerStreamingServer[adminv1.Changes]) error {
	return s.serveWatcher(stream, s.watchers.members, 0)
}

func (s *Service) serveWatcher(stream grpc.ServerStreamingServer[adminv1.Changes], among map[*watcher]struct{},
	changed kinds) error {
	ctx, ws, w := stream.Context(), &s.watchers, &watcher{wake: retry.NewSignal()}
	ws.mu.Lock()
	if len(among) >= maxWatchers {
		ws.mu.Unlock()
		return fmt.Errorf("%w: too many consoles are connected to this member (the limit is %d). Close one, or use "+
			"another member",
			identity.ErrExhausted, maxWatchers)
	}
	among[w] = struct{}{}
	ws.mu.Unlock()
	ws.wake.Notify()
	defer func() {
		ws.mu.Lock()
		defer ws.mu.Unlock()
		delete(among, w)
		ws.wake.Notify()
	}()
	for {
		if err := stream.Send(&adminv1.Changes{Kinds: changed.names(), Revision: s.cfg.State.Revision()}); err != nil {
			return err
		}
		retry.SleepOrWake(ctx, pause, ws.stopped)
		for changed = 0; changed == 0; {
			select {
			case <-w.wake:
			case <-ctx.Done():
				return ctx.Err()
			case <-ws.stopped:
				return fmt.Errorf("%w: this member is stopping. Use another member", identity.ErrUnavailable)
			}
			ws.mu.Lock()
			changed, w.pending = w.pending, 0
			ws.mu.Unlock()
		}
	}
}

// Run follows what the watchers need until ctx ends. It then ends their streams and returns nil.
func (s *Service) Run(ctx context.Context) error {
	ws := &s.watchers
	defer close(ws.stopped)
	var wg sync.WaitGroup
	defer wg.Wait()
	running := map[followed]context.CancelFunc{}
	for {
		wanted := s.toFollow()
		for f, stop := range running {
			if !slices.Contains(wanted, f) {
				stop()
				delete(running, f)
			}
		}
		for _, f := range wanted {
			if running[f] != nil {
				continue
			}
			ctx, stop := context.WithCancel(ctx)
			if running[f] = stop; f.member == s.cfg.MemberID {
				wg.Go(func() { s.followLog(ctx) })
			} else {
				wg.Go(func() { s.followMember(ctx, identity.Member{ID: f.member, Address: f.address}) })
			}
		}
		select {
		case <-ws.wake:
		case <-ctx.Done():
			return nil
		}
	}
}

// followed is another member, or this one for its audit log.
type followed struct{ member, address string }

func (s *Service) toFollow() (out []followed) {
	s.watchers.mu.Lock()
	admins, members := len(s.watchers.admins), len(s.watchers.members)
	s.watchers.mu.Unlock()
	if admins+members > 0 {
		out = append(out, followed{member: s.cfg.MemberID})
	}
	for _, m := range s.cfg.State.Members() {
		if admins > 0 && m.ID != s.cfg.MemberID {
			out = append(out, followed{m.ID, m.Address})
		}
	}
	return out
}

// followLog tells of records once they are durable, which is when a reader finds them.
func (s *Service) followLog(ctx context.Context) {
	reads := rpc.Reads()
	task.Task{
		Name: "follow the audit log for the console",
		Log:  s.cfg.Log, Level: slog.LevelDebug, Message: "stopped following the audit log for the console",
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		started := false
		err := s.cfg.Audit.Query(ctx, audit.Query{Tail: 1, Follow: true}, func(line []byte) error {
			action, outcome := audit.KindOf(line)
			switch {
			case !started: // the watcher may have read before the following began
				started = true
				healthy()
				s.watchers.tell(ofRefusals|ofTraffic|ofAudit, true)
			case reads[action], strings.HasPrefix(string(action), "audit."):
			default:
				s.watchers.tell(ofAudit|ofRefusals.when(outcome == audit.Refused)|
					ofTraffic.when(action == audit.Connect), true)
			}
			return nil
		})
		if errors.Is(err, identity.ErrPrecondition) { // this member is configured to keep no audit files
			return task.ErrFinished
		}
		return err
	})
}

// followMember passes on another member's changes. That its stream begins or fails is news about the members.
func (s *Service) followMember(ctx context.Context, m identity.Member) {
	failures := 0
	task.Task{
		Name: "follow another member for the console", Subject: "member " + m.ID,
		Log: s.cfg.Log.With("member", m.ID), Level: slog.LevelDebug, Message: "stopped watching a member for the " +
			"console",
		Backoff: retry.Backoff{Min: 200 * time.Millisecond, Max: 5 * time.Second},
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		answered := false
		err := s.watchMember(ctx, m, func(c *adminv1.Changes) {
			// Whatever happened there between two streams is not known.
			s.watchers.tell(kindsNamed(c.Kinds)|ofOwn.when(!answered)|
				ofMembers.when(failures > 0), false)
			answered, failures = true, 0
			healthy()
		})
		if !answered && ctx.Err() == nil {
			// An election, and the others' opinion of the member, take some seconds. So this tells several times.
			failures++
			s.watchers.tell((ofMembers | ofOwn).when(failures <= 6), false)
		}
		if api.Code(err) == codes.Unavailable {
			return task.Reported("members", err)
		}
		return err
	})
}

func (s *Service) watchMember(ctx context.Context, m identity.Member, each func(*adminv1.Changes)) error {
	conn, err := s.cfg.Cluster.Dial(ctx, m)
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := memberv1.NewEventsClient(conn).WatchOwn(ctx, &adminv1.WatchChangesRequest{})
	for err == nil {
		var c *adminv1.Changes
		if c, err = stream.Recv(); err == nil {
			each(c)
		}
	}
	return err
}
