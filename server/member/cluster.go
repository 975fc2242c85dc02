package member

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/cluster/membership"
	"countersign.io/countersign/server/member/sealkey"
)

// dial connects to the member id or, if id is empty, to any member at the address.
func (m *member) dial(ctx context.Context, id, address string) (net.Conn, error) {
	c, err := m.dialer.DialTLS(ctx, address, mtls.Member(m.tls, id))
	if err != nil {
		return nil, err
	}
	if m.tap != nil {
		c = m.tap(c)
	}
	return &peerConn{
		Conn: c, refusals: &m.refusals, id: cmp.Or(id, mtls.PeerMember(m.td, c)), log: m.log,
		hasLeaderContact: m.hasLeaderContact,
	}, nil
}

// peerConn is a connection to another member that records whether the peer accepts this member's certificate. In TLS
// 1.3 a refusal arrives with the first read.
type peerConn struct {
	net.Conn
	refusals *refusals
	id       string
	log      *slog.Logger
	once     sync.Once
	// If this member has contact with a leader, the peer is the one that is behind, and it will catch up.
	hasLeaderContact func() bool
}

// NetConn returns the underlying connection, which identifies the peer.
func (h *peerConn) NetConn() net.Conn { return h.Conn }

func (h *peerConn) Read(p []byte) (int, error) {
	n, err := h.Conn.Read(p)
	h.once.Do(func() {
		var op *net.OpError
		refused := n == 0 && errors.As(err, &op) && op.Op == "remote error"
		if h.refusals.record(h.id, refused) && !h.hasLeaderContact() {
			h.log.Error("another member rejects this member's certificate",
				"member", h.id, "error", err, "do", h.refusals.advice())
		}
	})
	return n, err
}

// refusals are the members that refuse this one.
type refusals struct {
	self string
	mu   sync.Mutex
	by   map[string]bool
}

// record notes whether a member refused this one, and reports whether the refusal is new.
func (r *refusals) record(id string, refused bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	was := r.by[id]
	if r.by == nil {
		r.by = map[string]bool{}
	}
	if delete(r.by, id); refused {
		r.by[id] = true
	}
	return refused && !was
}

func (r *refusals) advice() string {
	return "this member was removed, or was offline during a root rotation and has no persistent key registered. " +
		membership.RejoinSteps(r.self) + ". If there is no leader because all members were down until their root " +
		"expired, see \"countersign cluster recover --help\""
}

// explain says which members refuse this one and what to do. It is empty if none does.
func (r *refusals) explain() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.by) == 0 {
		return ""
	}
	return fmt.Sprintf("this member's certificate is rejected by %s, probably because %s",
		strings.Join(slices.Sorted(maps.Keys(r.by)), ", "), r.advice())
}

// checkNotCloned fails if a copy of this data folder runs elsewhere: the two would vote twice and undo each other's
// work. It probes the address that the cluster has for this member, if that differs from the advertised one.
func (m *member) checkNotCloned(ctx context.Context) error {
	for _, x := range m.node.Members() {
		if x.ID != m.c.Name || x.Address == m.c.Advertise {
			continue
		}
		m.dialer.Await(ctx, x.Address)
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		c, err := m.dialer.DialTLS(ctx, x.Address, mtls.Member(m.tls, x.ID))
		if err != nil {
			return nil // nobody is there any more, or another member
		}
		defer c.Close()
		theirs := c.(*tls.Conn).ConnectionState().PeerCertificates
		ours, err := m.certificate()
		if err != nil {
			return fmt.Errorf("reading this member's certificate: %w", err)
		}
		// Each process has its own issuer or self-signed certificate. An equal one means that we reached ourselves by
		// another name.
		of := min(1, len(theirs)-1)
		if len(theirs) == len(ours.Certificate) && bytes.Equal(theirs[of].Raw, ours.Certificate[of]) {
			return nil
		}
		_, _ = m.node.Health(ctx) // shows the leader both processes, so that check reports them
		return durable.Fence(m.data.File("raft"), fmt.Errorf(
			"%w: member %q is already running at %s, and data_dir %s is "+
				"a copy of its data directory. Two instances of one member could corrupt the cluster",
			identity.ErrPrecondition, x.ID, x.Address, m.c.DataDir))
	}
	return nil
}

// cluster gives the server access to the membership and its health.
func (m *member) cluster() peers.Cluster {
	return peers.Cluster{
		Advertise: m.c.Advertise,
		Staleness: m.node.Staleness,
		Members: func() []peers.MemberStatus {
			var out []peers.MemberStatus
			for _, x := range m.node.Members() {
				out = append(out, memberStatus(x))
			}
			return out
		},
		Health: func(ctx context.Context) ([]peers.MemberHealth, error) {
			all, err := m.node.Health(ctx)
			return memberHealths(all), raftError(err)
		},
		HealthUntil: func(ctx context.Context, enough func([]peers.MemberHealth) bool) ([]peers.MemberHealth, error) {
			all, err := m.node.HealthUntil(ctx, func(got []raft.MemberHealth) bool {
				return enough(memberHealths(got))
			})
			return memberHealths(all), raftError(err)
		},
		AddMember: func(ctx context.Context, id, address string) error {
			return raftError(m.node.AddMember(ctx, id, address))
		},
		RemoveMember:   func(ctx context.Context, id string) error { return raftError(m.node.RemoveMember(ctx, id)) },
		TransferLeader: func(ctx context.Context, id string) error { return raftError(m.node.TransferLeader(ctx, id)) },
		ReadBarrier:    func(ctx context.Context) error { return raftError(m.node.ReadBarrier(ctx)) },
		Removed:        m.node.Removed(),
		Diverged:       func() error { return m.node.Agreement().Err() },
		Refused:        m.refusals.explain,
		Reports:        m.askReport,
		Dial:           m.dialForQuestion,
	}
}

func memberHealths(all []raft.MemberHealth) (out []peers.MemberHealth) {
	for _, h := range all {
		out = append(out, peers.MemberHealth{
			MemberStatus: memberStatus(h.Member), Reachable: h.Reachable, Problem: h.Problem, Impaired: h.Impaired,
			LastContact: h.LastContact, Applied: h.Applied, Commit: h.Commit, Info: h.Info, TimedOut: h.TimedOut,
		})
	}
	return out
}

func memberStatus(x raft.Member) peers.MemberStatus {
	return peers.MemberStatus{ID: x.ID, Address: x.Address, Voter: x.Voter, Leader: x.Leader}
}

// raftError translates an error of package raft into one of package identity.
func raftError(err error) error {
	switch {
	case err == nil, errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return err
	case errors.Is(err, raft.ErrRefused):
		return fmt.Errorf("%w: %w", identity.ErrPrecondition, err)
	}
	return fmt.Errorf("%w: %w", identity.ErrUnavailable, err)
}

// info describes this member to the others. They ask often, so it never blocks.
func (m *member) info() []byte {
	i := peers.MemberInfo{
		Version: m.version, Level: m.highestLevel, StartedAt: m.started.UTC(), Issuing: true, KEK: m.c.Seal.Key,
		IssuerRenamed: true,
	}
	if err := m.ready(); err != nil {
		i.Issuing, i.NotIssuingBecause = false, err.Error()
	}
	i.Key, i.UpgradedAt = m.data.MemberKey.Public, m.upgradedAt
	if m.c.Cluster.HoldLevel {
		i.HoldsLevelSince = m.upgradedAt
	}
	if !m.store.Behind() {
		i.Keys = map[string][]byte{}
		for _, x := range m.store.Members() {
			i.Keys[x.ID] = x.Key
		}
	}
	i.Now, i.Admins = m.hooks.now().UTC(), peers.AdminsHash(m.adminRoles())
	i.MaxStaleness = int64(m.c.MaxStaleness / time.Second)
	i.Settings = sharedSettings(m.c)
	maps.Copy(i.Settings, sharedLifetimes(m.c))
	if m.serving.Load() != nil && m.machineRoots != "" { // it may still be written until serving is set
		i.Settings["x509pop.ca_file"] = m.machineRoots
	}
	i.BackupRevision = m.backedUp.Load()
	m.reportBackupKey(&i)
	i.SealKeyInData = new(sealkey.InFolder(m.c.Seal.Key, m.c.DataDir))
	if m.serving.Load() != nil && m.backups != nil { // m.backups may still be written until serving is set
		b := m.backups
		every, newest := b.Newest()
		i.BackupEvery, i.BackupAt = max(int64(every/time.Second), 1), newest.UTC()
		i.BackupRevision = max(i.BackupRevision, b.Covered())
	}
	if s := m.serving.Load(); s != nil {
		i.Kube, i.Home, i.Sidecars = s.KubeTroubles(), s.HomeTroubles(), s.HasSidecars()
		i.SidecarClusters = s.SidecarClusters()
		i.Disputed, i.SavedCopies = m.node.Agreement().Disputed, m.savedCopies()
	}
	i.KEKTrouble = strings.Join(m.sealTrouble(), "; ")
	if k := m.data.Keyring; k != nil {
		i.SealTerms = k.Terms()
	}
	i.DiskFree, i.DiskTotal = m.disk.get()
	raw, err := i.Marshal()
	if err != nil {
		m.log.Error("cannot encode this member's status, so the other members will not see it", "error", err)
	}
	return raw
}

// isDownstream reports whether the ID is of a cluster below ours.
func (m *member) isDownstream(id spiffeid.ID) bool {
	_, ok := m.store.Downstream(id.String())
	return ok
}

// isAdmin reports whether the ID has an admin's power.
func (m *member) isAdmin(id spiffeid.ID) bool {
	s := m.serving.Load()
	return s != nil && s.IsAdmin(id)
}

// hasSession reports whether a person's SVID has an admin's power.
func (m *member) hasSession(c rpc.Caller) bool {
	s := m.serving.Load()
	return s != nil && s.HasSession(c)
}

// adminRoles are the admins by configuration, which has been checked.
func (m *member) adminRoles() map[spiffeid.ID]identity.AdminRole {
	out := map[spiffeid.ID]identity.AdminRole{}
	for _, a := range m.c.Admin.IDs {
		if id, err := spiffeid.FromString(a.ID); err == nil {
			out[id] = identity.AdminRole(a.Role)
		}
	}
	return out
}

// dialMember connects to the given member. Like raft, it connects directly and ignores HTTPS_PROXY.
func (m *member) dialMember(_ context.Context, to identity.Member) (*grpc.ClientConn, error) {
	return m.dialWith(to)
}

// connectTime is what a dead member costs a question to all members. One that has connected may take longer to answer.
const connectTime = 2 * time.Second

// dialForQuestion is dialMember for an operator who is waiting.
func (m *member) dialForQuestion(_ context.Context, to identity.Member) (*grpc.ClientConn, error) {
	limit := grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: connectTime}
	return m.dialWith(to, grpc.WithConnectParams(limit))
}

func (m *member) dialWith(to identity.Member, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	conf := mtls.Member(m.tls, to.ID)
	conf.NextProtos = []string{"h2"}
	options = append(options, grpc.WithTransportCredentials(credentials.NewTLS(conf)),
		grpc.WithContextDialer(m.dialer.Dial))
	return grpc.NewClient("passthrough:///"+to.Address, options...)
}
