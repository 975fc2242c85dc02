// Package agent is a node's side of Countersign. The agent attests its node, keeps its own SVID, and holds one mTLS
// connection with one Sync stream to a member of the CA cluster. For each workload it generates a key, requests SVIDs
// with fresh evidence, verifies the response, and renews at half-life while a caller is connected. It is the Source of
// package workloadapi.
//
// The agent trusts the newest bundle that it has seen, and before the first one a CA pin or a configured bundle. It
// checks everything that a member sends: an SVID must be for the key it made, belong to the trust domain, and chain to
// the bundle.
//
// While no member is reachable, the agent serves SVIDs until they expire. A pod's process must still present a token
// that a member has verified (see cache.Key). An SVID ends earlier in four cases:
//   - The workload's default SVID has expired, so that another would become the default.
//   - A member reports that the pod is gone, or denies the identity.
//   - Every reachable member refuses the agent itself.
//   - A member reports that the entries changed or that an SVID is revoked, and no member confirms the identity within
//     10 seconds. No new caller gets the old SVIDs after such a report. An edit that the member reports as harmless,
//     such as another lifetime, ends nothing.
//
// Three internal packages do the work, each behind its own lock: link connects to members, cache holds the workloads'
// SVIDs, and state saves what a restart needs. This package attests the node, holds its SVID and bundles, and passes
// requests and pushes between the three.
package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/singleflight"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/hostclock"
	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/agent/internal/state"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/agent/relay"
	"countersign.io/countersign/api/distrust"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/trace"
)

const (
	attestNodeTimeout = 30 * time.Second // to attest this node at one member, which may wait for a leader
	attestTimeout     = 5 * time.Second  // to attest one workload anew
	freshWait         = time.Second      // how long a caller waits for a newer SVID than a live one past half-life
	provenAfter       = time.Second      // after a session of this length, the next member is tried without backoff
	issueWorkers      = 4                // IssueX509 calls in flight for each lane
	jwtWorkers        = 2                // IssueJWT calls in flight for each workload
	maxJWTs           = 4096             // cached answers
)

// Config is what an agent needs. Servers, Credential and one of Pin, Bundle and Roots are mandatory.
type Config struct {
	// TrustDomain: zero takes that of the first member that Pin or Bundle vouches for.
	TrustDomain spiffeid.TrustDomain
	// Servers are members, host:port; the others are learnt.
	Servers    []string
	Credential Credential
	// Pod replaces Credential for a sidecar that serves one pod without a node agent or a certificate of its own. It
	// reads the pod's service account token, and is called for each connection. It requires TrustDomain and excludes
	// StateDir.
	Pod func() ([]byte, error)
	// Instance tells a sidecar from others with the same identity, and must stay the same when it restarts.
	Instance string
	// OutlivesWorkload says that Run's context ends only after the workload has exited, as under "exec --direct".
	OutlivesWorkload bool
	// Pin is sha256:HEX of the root's SubjectPublicKeyInfo. Pin and Bundle verify a member at first contact.
	Pin    string
	Bundle *identity.Bundle
	// Roots reads the trust domain's X.509 authorities (DER) as published to this node. It is called at each first
	// contact, in addition to Pin and Bundle; nil: none are published.
	Roots func() ([][]byte, error)
	// Revoked reads the SHA-256 hashes of the public keys (PKIX) that are published as revoked beside Roots. No member
	// is accepted under them at a first contact. It may be nil.
	Revoked func() ([][]byte, error)
	// StateDir keeps live SVIDs and their keys across a restart. It must be private and on a tmpfs; empty: none.
	StateDir string
	// OtherStateDir, if not empty, is where an earlier agent may have left its state. New moves that into StateDir.
	OtherStateDir string
	// OtherIsExposed says that containers may be able to write OtherStateDir. The agent then takes a state from there
	// only until it has created the file PrivateStateMark.
	OtherIsExposed   bool
	PrivateStateMark string
	// KeyFile holds the lasting key of an agent that joins by a token. The key readmits the agent after a reboot or a
	// long outage. The file must be private and on a disk; empty: none. A CloudInstance needs one. The file also
	// holds the members and roots, and an agent with other evidence keeps only those in it.
	KeyFile  string
	KeyType  KeyType // of workloads' keys; empty: KeyP256
	Version  string  // told to members, informational
	Hostname string  // told to members, informational
	Log      *slog.Logger
	Tracer   *trace.Tracer // nil: no traces
	// KernelLacks is told to members. It is the result of capture.ProbeKernel.
	KernelLacks uint32
	// FirstSVID is told how long an attested workload without an X.509-SVID waited for one. It must not block, and may
	// be nil.
	FirstSVID func(took time.Duration)
	// Dial opens a connection to a member; nil: TCP.
	Dial func(ctx context.Context, address string) (net.Conn, error)
}

// needsKey is that of the credential. A sidecar has none.
func (cfg *Config) needsKey() bool { return cfg.Credential != nil && cfg.Credential.needsKey() }

// Agent is a node agent. Its methods may be called at any time; callers who want an identity wait for Run.
type Agent struct {
	cfg Config
	log *slog.Logger

	link    *link.Link
	cache   *cache.Cache
	dir     *state.Dir // nil without one
	store   *state.Store
	keyFile *state.KeyFile
	memory  clusterMemory
	relay   *relay.Relay

	before     atomic.Pointer[trust.Bundles]   // from the key file; nil: first start, or configured for another cluster
	token      atomic.Pointer[node.Token]      // read last; nil: none
	bundles    atomic.Pointer[trust.Bundles]   // nil until the first bundle
	own        atomic.Pointer[trust.AgentSVID] // nil until attested
	trustMu    sync.Mutex                      // serialises replacing trust
	recontact  atomic.Bool                     // sidecar only: verify members as at first contact; see podContact
	refusal    atomic.Pointer[error]           // why the cluster refuses this agent; nil once it is connected again
	issuedVia  spiffeid.ID                     // the agent's ID when the workloads got their SVIDs; runLink owns it
	issuedTag  uint32                          // the State.agent_tag that they were last compared with; likewise
	record     uint64                          // the last AgentSVID.record_revision; likewise
	attestedAt string                          // the member of the last attestation; likewise

	rejectedToken string // the secret of a replacement token that is not worth another try; runLink owns it

	compromised   distrust.List  // see compromised.go
	configured    *trust.Bundles // Config.Bundle without those keys; nil if there were none at the start
	newCompromise retry.Signal   // the list has grown

	clock            hostclock.Clock
	clockJumped      retry.Broadcast
	unusedCredential atomic.Pointer[string] // a note for the operator; nil: none

	nodeFaults      atomic.Pointer[[]string]           // see ReportNodeFaults
	heldSecrets     atomic.Pointer[nodev1.HeldSecrets] // see ReportHeldSecrets
	hasHeldSecrets  atomic.Bool                        // some report has listed one
	leaving         atomic.Bool                        // see reportWorkloadExit
	reportChanged   retry.Signal                       // something that an Ack reports for the check has changed
	missingHeaderAt atomic.Pointer[time.Time]          // see ReportMissingHeader; nil: never

	lateLogged atomic.Bool // the log has reported that pods' tokens are being refused
	skew       clock.Skew
	// Renewals can wait for a slow member, and must not keep callers waiting meanwhile.
	callers, renewals issueQueue
	secondTries       sync.WaitGroup // see finishBatch
	jwts              *lru.Cache[jwtKey, jwtAnswer]
	jwtQueue          *batching.Queue[*jwtRequest]
	jwtGo             singleflight.Group
	jwtsIssued        atomic.Uint64
	keygen            chan struct{} // bounds the keys being made at once
	connected         retry.Signal  // there is a new session
	ownSooner         retry.Signal  // the renewal of the agent's own SVID was moved forward
	loaded            chan struct{} // closed once the state dir has been read: callers wait for it

	takesUnknownNames atomic.Bool // as the last State from a member says
}

// New checks the configuration and starts nothing. Every fault is in the error.
func New(cfg Config) (*Agent, error) {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{identity.ErrInvalid}, args...)...))
	}
	before, pin := cfg.completeFromKeyFile()
	if len(cfg.Servers) == 0 {
		bad("no servers are configured. Give the host:port of at least one member of the CA cluster")
	}
	for _, s := range cfg.Servers {
		if _, _, err := net.SplitHostPort(s); err != nil {
			bad("server %q must have the form host:port: %v", s, err)
		}
	}
	switch {
	case cfg.Pod != nil && (cfg.Credential != nil || cfg.StateDir != "" || cfg.TrustDomain.IsZero()):
		bad("the sidecar agent's configuration is invalid. Set a trust domain, and remove any node attestation " +
			"credential or state directory")
	case cfg.Credential == nil && cfg.Pod == nil:
		bad("no credential is configured for node attestation. Give a join token, a Kubernetes token or a certificate")
	}
	switch {
	case cfg.needsKey() && cfg.KeyFile == "":
		bad("no key file is configured. An agent that attests as a cloud instance needs a key file, so that members " +
			"can distinguish the agent from other processes on the instance. Set key_file")
	case cfg.KeyFile != "" && cfg.Pod != nil:
		bad("a sidecar agent cannot use a key file. Remove key_file")
	}
	cfg.KeyType = cmp.Or(cfg.KeyType, KeyP256)
	errs = append(errs, cfg.KeyType.validate())
	cfg.Log = cmp.Or(cfg.Log, slog.New(slog.DiscardHandler))
	a := &Agent{
		cfg: cfg, log: cfg.Log, keygen: make(chan struct{}, keysAtOnce()), loaded: make(chan struct{}),
		ownSooner: retry.NewSignal(), newCompromise: retry.NewSignal(), reportChanged: retry.NewSignal(),
		connected: retry.NewSignal(),
	}
	if err := a.firstTrust(); err != nil {
		errs = append(errs, err)
	}
	if before != nil && (pin == cfg.Pin || a.vouched(before)) {
		a.before.Store(before)
	}
	if cfg.StateDir != "" {
		dir, err := state.OpenDir(cfg.StateDir, durable.OnMemory)
		if err != nil {
			errs = append(errs, err)
		}
		a.dir = dir
	}
	if err := errors.Join(errs...); err != nil {
		return nil, fmt.Errorf("configuring the agent: %w", err)
	}
	if a.dir != nil && cfg.OtherStateDir != "" {
		move := state.Move{From: cfg.OtherStateDir, Exposed: cfg.OtherIsExposed, Mark: cfg.PrivateStateMark}
		if err := a.dir.TakeOver(move, cfg.Log); err != nil {
			return nil, err
		}
	}
	var err error
	if a.jwts, err = lru.New[jwtKey, jwtAnswer](maxJWTs); err != nil {
		return nil, fmt.Errorf("configuring the agent: %w", err)
	}
	mesh := relay.Config{Log: cfg.Log}
	if cfg.StateDir != "" {
		mesh.Dir = filepath.Join(cfg.StateDir, "mesh")
	}
	a.relay = relay.New(mesh)
	a.wire()
	a.loadCompromised()
	return a, nil
}

// wire creates the cache, the link and the saved state, and connects them.
func (a *Agent) wire() {
	cfg := &a.cfg
	a.cache = cache.New(cache.Config{
		Sidecar: cfg.Pod != nil, Persist: a.dir != nil, Clock: &a.clock, Compromised: &a.compromised,
	})
	toMembers := link.Config{
		Servers: cfg.Servers, Version: cfg.Version, Log: a.log, Tracer: cfg.Tracer,
		Dial: cfg.Dial, Anchors: a.sessionAnchors, Own: a.own.Load, UntilFirstLoss: a.cache.UntilFirstLoss,
		Compromised: &a.compromised, Hostname: cfg.Hostname, Instance: cfg.Instance,
		RevocationDigests: a.relay.RevocationDigests,
		DescribeHistory:   a.describeHistory, KernelLacks: cfg.KernelLacks, Clock: &a.clock,
		HasCertificate: a.certificateProver() != nil,
	}
	if cfg.Pod != nil {
		toMembers.PodToken = a.podToken
	}
	a.link = link.New(toMembers)
	a.callers, a.renewals = newIssueQueue(a.link.Slack), newIssueQueue(a.link.BackgroundSlack)
	a.jwtQueue = batching.NewQueue[*jwtRequest](identity.MaxBatch, jwtWorkers)
	a.store = state.NewStore(state.StoreConfig{
		Dir: a.dir, Cache: a.cache, Log: a.log, Own: a.own.Load, Clock: &a.clock,
		Busy: a.callers.Crowded, SawRevision: a.link.RecordRevision, Compromised: &a.compromised,
		Trust: func() (*trust.Bundles, string, []string) { return a.bundles.Load(), a.anchor(), a.link.Members() },
	})
	a.keyFile = state.NewKeyFile(state.KeyFileConfig{
		Path: cfg.lastingKeyFile(), Log: a.log, Own: a.own.Load, Instance: cfg.needsKey(),
		Cluster:  func() (string, *trust.Bundles, []string) { return a.contactPin(), a.newest(), a.link.Members() },
		KeyAdded: func() { a.registerKeySoon(a.clock.Now()) },
	})
	a.memory.changed = retry.NewSignal()
	if cfg.lastingKeyFile() == "" {
		a.memory.file.Path = cfg.KeyFile
	}
}

// Relay returns the source of rules for package workloadapi/mesh. Use it only with SVIDs that this agent has served.
func (a *Agent) Relay() *relay.Relay { return a.relay }

// Members returns the addresses that the cluster has named. The caller must not modify the result.
func (a *Agent) Members() []string { return a.link.Members() }

// CountReread counts that a workload got a secret that this agent held already, for the audit log.
func (a *Agent) CountReread(reader *identity.X509SVID, name string, version uint64, once bool) {
	a.relay.CountReread(reader, name, version, once)
}

// firstTrust checks the pin and the bundle that verify members at first contact.
func (a *Agent) firstTrust() error {
	if a.cfg.Pin == "" && a.cfg.Bundle == nil && a.cfg.Roots == nil {
		return fmt.Errorf("%w: the agent cannot verify the members' certificates. Configure a CA pin or a trust bundle",
			identity.ErrInvalid)
	}
	if a.cfg.Pin != "" {
		if err := node.CheckPin(a.cfg.Pin); err != nil {
			return err
		}
	}
	if b := a.cfg.Bundle; b != nil {
		if a.cfg.TrustDomain.IsZero() {
			a.cfg.TrustDomain = b.TrustDomain
		}
		t, err := trust.NewBundles(nil, a.cfg.TrustDomain, b, nil)
		if err != nil {
			return err
		}
		a.bundles.Store(t)
	}
	return nil
}

// Run does the agent's work until ctx ends, and then returns nil. Call it once. It returns an error at once if retrying
// cannot help: the state dir is unusable, or a join token was refused and there is nothing to serve.
func (a *Agent) Run(ctx context.Context) error {
	a.clock.Follow(ctx)
	a.relay.Start(ctx)
	a.keyFile.Open()
	defer a.keyFile.Close()
	a.recallCluster()
	defer a.memory.file.Close()
	if a.dir != nil {
		unlock, err := a.dir.Lock()
		if err != nil {
			return fmt.Errorf("running the agent: %w", err)
		}
		defer unlock.Close()
		a.restore(a.clock.Now())
	} else {
		a.cache.MarkUsesUnknown(a.clock.Now())
	}
	a.resume(a.clock.Now())
	a.recallAddress()
	a.reportUnusedCredential()
	close(a.loaded)
	g, ctx := errgroup.WithContext(ctx)
	linked, unlink := context.WithCancel(context.WithoutCancel(ctx))
	g.Go(func() error {
		defer unlink()
		<-ctx.Done()
		a.relay.Stop() // it hands its last counts to the member
		a.reportWorkloadExit(linked)
		return nil
	})
	g.Go(func() error {
		defer unlink()
		return a.runLink(linked)
	})
	g.Go(func() error { return a.cache.Run(ctx, a.renewals.Expect, a.renew) })
	g.Go(func() error { return a.runClock(ctx) })
	g.Go(func() error { return a.runIssuer(ctx, a.callers) })
	g.Go(func() error { return a.runIssuer(ctx, a.renewals) })
	g.Go(func() error { a.runJWTIssuer(ctx); return nil })
	g.Go(func() error { return a.keyFile.Run(ctx) })
	g.Go(func() error { a.rememberCluster(ctx); return nil })
	g.Go(func() error { a.rememberAddress(ctx); return nil })
	g.Go(func() error { a.runCompromised(ctx); return nil })
	g.Go(func() error { a.reportLateRenewal(ctx); return nil })
	if a.dir != nil {
		g.Go(func() error { return a.store.Run(ctx) })
	}
	err := g.Wait()
	a.secondTries.Wait()
	a.link.Down(errStopping)
	for _, r := range slices.Concat(a.callers.Stop(), a.renewals.Stop()) {
		a.finish(r, nil, errStopping)
	}
	if a.dir != nil {
		a.store.Flush() // before the streams end, so that a restart finds all SVIDs that are live now
	}
	a.keyFile.Save()
	if err := a.saveCompromised(); err != nil {
		a.log.Error(compromisedUnsaved, "error", err)
	}
	a.cache.EndStreams(errStopping)
	if err != nil && !errors.Is(err, context.Canceled) {
		return fmt.Errorf("running the agent: %w", err)
	}
	return nil
}

// Status is what an operator may want to know.
type Status struct {
	ID             string    `json:"id"` // the agent's own SPIFFE ID; empty until attested
	ExpiresAt      time.Time `json:"expires_at,omitzero"`
	Member         string    `json:"member"` // address of the member it is connected to; empty: none
	Problem        string    `json:"problem,omitempty"`
	Revision       uint64    `json:"revision"` // of the last push
	BundleSequence uint64    `json:"bundle_sequence"`
	Workloads      int       `json:"workloads"` // with an identity in the cache
	Streams        int       `json:"streams"`
	// files of the state folder that could not be written, and are tried again
	Unsaved int `json:"unsaved"`
	// LastingKey is whether the agent is on record by its lasting key; nil: it needs none.
	LastingKey *bool `json:"lasting_key,omitempty"`
	Stats
}

// Stats are counters and gauges for monitoring.
type Stats struct {
	SVIDs         int       `json:"svids"`                 // held for workloads
	FirstExpiry   time.Time `json:"first_expiry,omitzero"` // of those
	LastContact   time.Time `json:"last_contact,omitzero"` // when a member was last connected; now, if one is
	X509Issued    uint64    `json:"x509_issued"`           // to this agent for workloads, since it started
	JWTIssued     uint64    `json:"jwt_issued"`
	Renewed       uint64    `json:"renewed"`        // workloads that were given newer SVIDs
	Denied        uint64    `json:"denied"`         // requests for workloads that a member refused
	Failed        uint64    `json:"failed"`         // unanswered requests for workloads without an SVID
	RenewalFailed uint64    `json:"renewal_failed"` // the same, for workloads that have one still
	// workloads that are not renewed because their pods' tokens are not good at this time
	LateTokens int `json:"late_tokens"`
}

// Status reports the agent's state.
func (a *Agent) Status() Status {
	var s Status
	if o := a.own.Load(); o != nil {
		s.ID, s.ExpiresAt = o.ID.String(), o.NotAfter
	}
	if t := a.bundles.Load(); t != nil {
		s.BundleSequence = t.Own.Sequence
	}
	s.Member, s.Revision = a.link.Status()
	if _, join := a.cfg.Credential.(*joinToken); join {
		id := a.keyFile.StoredID() // only an ID on disk readmits the agent after a reboot
		known := id != "" && (s.ID == "" || s.ID == id)
		s.LastingKey = &known
	}
	s.Unsaved, _ = a.store.Failures()
	c := a.cache.Stats()
	s.Workloads, s.Streams = c.Workloads, c.Streams
	s.Stats = Stats{
		SVIDs: c.SVIDs, FirstExpiry: c.FirstExpiry, LastContact: a.link.LastContact(time.Now()),
		X509Issued: c.X509Issued, JWTIssued: a.jwtsIssued.Load(), Renewed: c.Renewed,
		Denied: c.Denied, Failed: c.Failed, RenewalFailed: c.RenewalFailed, LateTokens: c.LateTokens,
	}
	if err := a.Ready(); err != nil {
		s.Problem = err.Error()
	}
	return s
}

// Ready is nil while new SVIDs can be had: the agent's own SVID is live and a member is connected. Otherwise it says
// why not; live SVIDs are served all the same.
func (a *Agent) Ready() error {
	if a.cfg.Pod != nil {
		return a.link.NotReady()
	}
	if o := a.own.Load(); o == nil || !a.clock.Now().Before(o.NotAfter) {
		if err := a.link.NotReady(); err != nil {
			return err
		}
		return fmt.Errorf("%w: the agent has no valid SVID of its own yet", identity.ErrUnavailable)
	}
	return a.link.NotReady()
}
