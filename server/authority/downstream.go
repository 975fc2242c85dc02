package authority

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/callmeta"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/authority/crosscert"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

const (
	// maxDownstreamKeys is how many JWT keys a cluster below may have in our bundle: two while one is rotated.
	maxDownstreamKeys = 16
	// MaxForeignKeyLife is how long a downstream key stays in the bundle unless it is sent again.
	MaxForeignKeyLife = 400 * 24 * time.Hour
	// downstreamRate is how many calls a second one downstream identity may make, downstreamBurst how many at once.
	downstreamRate, downstreamBurst = 1, 20
	// MaxDownstreamStreams bounds the Sync streams of one downstream identity: one for each member that led.
	MaxDownstreamStreams = 16
	// downstreamPoll is how often a Sync stream checks that this member is still ready.
	downstreamPoll = time.Second
)

// downstreams is the state that the calls of downstream clusters share.
type downstreams struct {
	rates *lru.Cache[string, *rate.Limiter] // by SPIFFE ID

	mu      sync.Mutex
	streams map[string]int          // open Sync streams by SPIFFE ID
	reports map[string]clusterBelow // the last report, by SPIFFE ID
	bundle  retry.Broadcast         // notified when the bundle may have changed
	stopped bool
}

func newDownstreams() (*downstreams, error) {
	rates, err := lru.New[string, *rate.Limiter](1024)
	if err != nil {
		return nil, err
	}
	return &downstreams{rates: rates, streams: map[string]int{}, reports: map[string]clusterBelow{}}, nil
}

// clusterBelow is a downstream cluster's report about our bundle.
type clusterBelow struct {
	at         time.Time
	sequence   uint64 // of the bundle that all its parties have
	reportsUse bool
	uses       []string // IDs of our authorities that it still uses
	heldBack   bool     // one of its JWT keys is ML-DSA, and stays out of our bundle
	// postQuantum has the kinds of authority for which it has changed to ML-DSA: see identity.Below.
	postQuantum map[identity.AuthorityKind]bool
	// ended says that the report's stream is closed. A follower's probe opens another, but must not revive the report.
	ended bool
}

func (d *downstreams) setReport(id string, b clusterBelow) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.reports[id] = b
}

// parties lists the clusters below that this member knows of.
func (d *downstreams) parties(kind identity.AuthorityKind, authorities []string) []livesvids.Party {
	d.mu.Lock()
	defer d.mu.Unlock()
	out := make([]livesvids.Party, 0, len(d.reports))
	for id, b := range d.reports {
		p := livesvids.Party{
			ID: id, Connected: d.streams[id] > 0 && !b.ended, Seen: b.at, Sequence: b.sequence,
			ReportsUse: b.reportsUse, PostQuantum: b.postQuantum[kind],
		}
		if slices.ContainsFunc(b.uses, func(id string) bool { return slices.Contains(authorities, id) }) {
			p.SVIDs = 1
		}
		out = append(out, p)
	}
	return out
}

// endedTogether returns the ID and, if that X.509 authority was tainted, the IDs of all other tainted ones. A taint has
// not reached a downstream cluster that is still below any of them. Nor has it reached one that is below a revoked
// authority with the same root, because that keeps the root in the downstream cluster's own bundle.
func (s *Service) endedTogether(id string) []string {
	old, ok := s.findAuthority(identity.AuthorityX509, id, "")
	if id == "" || !ok || old.TaintedAt.IsZero() {
		return []string{id}
	}
	var ended []string
	for _, a := range s.cfg.State.Authorities() {
		keepsRoot := a.State == identity.AuthorityRevoked && rootcert.In(old.Anchor(), a.Anchor())
		if a.Kind == identity.AuthorityX509 && (!a.TaintedAt.IsZero() || keepsRoot) {
			ended = append(ended, a.ID)
		}
	}
	return ended
}

// stop makes the streams end.
func (d *downstreams) stop() {
	d.mu.Lock()
	d.stopped = true
	d.mu.Unlock()
	d.bundle.Notify()
}

func (d *downstreams) wait() (<-chan struct{}, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.bundle.Changed(), d.stopped
}

func (d *downstreams) open(id string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.streams[id] >= MaxDownstreamStreams {
		return fmt.Errorf("%w: downstream cluster %s has too many open streams to this member (the limit is %d)",
			identity.ErrExhausted, id, MaxDownstreamStreams)
	}
	d.streams[id]++
	return nil
}

func (d *downstreams) close(id string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.streams[id]--; d.streams[id] == 0 {
		delete(d.streams, id)
		if b, ok := d.reports[id]; ok {
			b.ended = true
			d.reports[id] = b
		}
	}
}

// allowDownstream returns the entry that entitles the caller to a downstream authority.
func (s *Service) allowDownstream(ctx context.Context, door authn.Door) (*identity.Entry, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	v, err := s.cfg.RPC.Admit(ctx, door)
	if err != nil {
		return nil, err
	}
	id := rpc.CallOf(ctx).ID.String()
	own, ok := s.downstreams.rates.Get(id)
	if !ok {
		own = rate.NewLimiter(downstreamRate, downstreamBurst)
		if prev, ok, _ := s.downstreams.rates.PeekOrAdd(id, own); ok {
			own = prev
		}
	}
	if !own.Allow() {
		return nil, fmt.Errorf("%w: too many calls from downstream cluster %s (the limit is %d per second)",
			identity.ErrExhausted, id, downstreamRate)
	}
	return v.Downstream, nil
}

// Sign signs the authority of a cluster below.
func (s *Service) Sign(ctx context.Context, req *downstreamv1.SignRequest) (*downstreamv1.SignResponse, error) {
	who := rpc.CallOf(ctx)
	e, err := s.allowDownstream(ctx, authn.DownstreamSign)
	if err != nil {
		return nil, err
	}
	key, err := ca.ParseLargePublicKey(req.PublicKey)
	if err != nil {
		return nil, err
	}
	if req.TtlSeconds < 0 {
		return nil, fmt.Errorf("%w: the TTL must not be negative (got %d seconds)", identity.ErrInvalid, req.TtlSeconds)
	}
	ttl := ca.MaxDownstreamTTL
	if req.TtlSeconds < int64(ttl/time.Second) { // in seconds, where nothing overflows
		ttl = time.Duration(req.TtlSeconds) * time.Second
	}
	// As with an SVID, the authority must not outlive its entry.
	if !e.ExpiresAt.IsZero() {
		if ttl == 0 {
			ttl = ca.DefaultDownstreamTTL
		}
		ttl = min(ttl, e.ExpiresAt.Sub(s.cfg.Now()))
	}
	record := audit.Event{
		Action: audit.IssueDownstream, Outcome: audit.Attempted, Subjects: []string{who.ID.String()},
		Entry: e.ID, EntryRevision: e.Revision, Revision: s.cfg.State.Revision(),
		Details: audit.Details{{Key: "ttl", Value: ttl.String()}},
	}
	if err := s.cfg.RPC.Record(ctx, record); err != nil {
		return nil, err
	}
	bundle := s.cfg.State.Bundle() // read before signing, so that it holds the signer's root
	cert, chain, err := s.cfg.CA.SignDownstream(who.ID, key, ttl)
	if err != nil {
		return nil, err
	}
	record.Outcome = audit.OK
	if c, err := x509.ParseCertificate(cert); err == nil {
		record.Serial, record.NotAfter = c.SerialNumber.Text(16), c.NotAfter
	}
	// The certificate has not left this member yet. Record its serial number before it does.
	if err := s.cfg.RPC.Record(ctx, record); err != nil {
		return nil, err
	}
	s.cfg.Log.Info("signed the authority of a downstream cluster",
		"caller", who.ID.String(), "entry", e.ID, "address", who.Addr)
	return &downstreamv1.SignResponse{Certificate: cert, Chain: chain, Bundle: api.BundleToWire(bundle)}, nil
}

// Sync adds a downstream cluster's JWT keys to our bundle and sends it the bundle. It ends with the entry, when the
// connection's SVID expires, or when this member cannot issue. The keys then stay until they expire.
func (s *Service) Sync(stream grpc.BidiStreamingServer[downstreamv1.Keys, workloadv1.Bundle]) error {
	who := rpc.CallOf(stream.Context())
	if _, err := s.allowDownstream(stream.Context(), authn.DownstreamSync); err != nil {
		return err
	}
	id := who.ID.String()
	if err := s.downstreams.open(id); err != nil {
		return err
	}
	defer s.downstreams.close(id)
	s.cfg.Log.Info("a member of a downstream cluster connected", "caller", id, "address", who.Addr)
	defer s.cfg.Log.Info("a member of a downstream cluster disconnected", "caller", id, "address", who.Addr)
	failed := make(chan error, 1)
	go func() { failed <- s.receiveKeys(stream, id) }()
	var sent *identity.Bundle
	var sentFree bool
	var sentCross [][]byte
	tick := time.NewTicker(downstreamPoll)
	defer tick.Stop()
	for {
		wake, stopped := s.downstreams.wait() // before reading the bundle, so that no change is missed
		if stopped {
			return fmt.Errorf("%w: this member is stopping. Use another member", identity.ErrUnavailable)
		}
		if err := s.cfg.Ready(); err != nil {
			return err
		}
		b, free := s.cfg.State.Bundle(), s.signsUnconstrained()
		cross := crosscert.Chains(s.presentedAuthorities())
		if b != sent || free != sentFree || !slices.EqualFunc(cross, sentCross, bytes.Equal) {
			out := readableBundle(stream.Context(), b)
			out.CrossChains = cross
			out.Unconstrained = free
			ahead, _ := s.cfg.Gates.fetchTime(identity.AuthorityJWT, false) // a new key always causes a new bundle
			// No copy of the bundle has the key "", so this is the whole time.
			forKubelets, _ := s.cfg.Gates.cfg.KubeletsNeed(identity.AuthorityJWT, "")
			out.JwtPublishAheadMs = max(ahead, forKubelets).Milliseconds()
			out.CompromisedKeys = s.cfg.Compromised.Learn(s.cfg.State.Authorities())
			out.RoutineKeys = s.bans().RoutineKeys()
			if err := stream.Send(out); err != nil {
				return err
			}
			sent, sentFree, sentCross = b, free, cross
		}
		select {
		case err := <-failed:
			return err
		case <-wake:
		case <-tick.C:
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

// readableBundle returns the bundle as the caller of Sync can store it. A cluster of 0.11.0 leaves out an ML-DSA root
// by itself, but rejects the whole bundle for one ML-DSA JWT key. It would then go on trusting a stolen root, and every
// rotation would wait for its acknowledgement.
func readableBundle(ctx context.Context, b *identity.Bundle) *workloadv1.Bundle {
	out := api.BundleToWire(b)
	if !callmeta.ReadsPostQuantum(ctx) {
		out.JwtAuthorities = slices.DeleteFunc(out.JwtAuthorities, func(k *workloadv1.JWTKey) bool {
			return identity.IsPostQuantum(k.GetPublicKey())
		})
	}
	return out
}

// receiveKeys reads messages until the downstream cluster hangs up. Each may cause a write, so the rate limit of calls
// applies.
func (s *Service) receiveKeys(stream grpc.BidiStreamingServer[downstreamv1.Keys, workloadv1.Bundle], id string) error {
	for first := true; ; first = false {
		msg, err := stream.Recv()
		if err != nil {
			return err
		}
		if !first {
			if own, ok := s.downstreams.rates.Get(id); ok && !own.Allow() {
				return fmt.Errorf("%w: too many messages from downstream cluster %s (the limit is %d per second)",
					identity.ErrExhausted, id, downstreamRate)
			}
		}
		f, err := s.foreignKeys(id, msg)
		if err != nil {
			return err
		}
		if len(msg.GetUses()) > livesvids.MaxUses {
			return fmt.Errorf("%w: the downstream cluster reports too many authorities in use (%d, the limit is %d). "+
				"The number falls as the certificates from its earlier CA rotations expire",
				identity.ErrInvalid, len(msg.GetUses()), livesvids.MaxUses)
		}
		s.downstreams.setReport(id, clusterBelow{
			at: s.cfg.Now(), sequence: msg.GetAckedSequence(), reportsUse: msg.GetTells(), uses: msg.GetUses(),
			heldBack: lacksPostQuantumKey(f, msg, s.cfg.Now()),
			postQuantum: map[identity.AuthorityKind]bool{
				identity.AuthorityX509: slices.Contains(msg.GetPostQuantum(), string(identity.AuthorityX509)),
				identity.AuthorityJWT:  slices.Contains(msg.GetPostQuantum(), string(identity.AuthorityJWT)),
			},
		})
		if s.hasForeign(f) {
			continue
		}
		if _, err := s.cfg.RPC.Admit(stream.Context(), authn.DownstreamSign); err != nil {
			return err
		}
		var kids []string
		for _, k := range f.JWT {
			kids = append(kids, k.ID)
		}
		if err := s.cfg.RPC.Record(stream.Context(), audit.Event{
			Action: audit.PublishKeys, Outcome: audit.OK, Subjects: append([]string{id}, kids...),
		}); err != nil {
			return err
		}
		if err := s.cfg.State.PutForeign(stream.Context(), f); err != nil {
			return fmt.Errorf("adding the JWT keys of %s to the trust bundle: %w", id, err)
		}
		s.cfg.Log.Info("added the JWT keys of a downstream cluster to the trust bundle",
			"caller", id, "keys", len(f.JWT))
	}
}

// foreignKeys validates a downstream cluster's JWT keys. A key must not have the ID of one of ours, or verifiers would
// confuse them.
func (s *Service) foreignKeys(source string, msg *downstreamv1.Keys) (identity.Foreign, error) {
	f := identity.Foreign{Source: source}
	if len(msg.Keys) > maxDownstreamKeys {
		return f, fmt.Errorf("%w: the downstream cluster sent too many JWT keys (%d, the limit is %d)",
			identity.ErrInvalid, len(msg.Keys), maxDownstreamKeys)
	}
	now := s.cfg.Now()
	known := map[string]time.Time{} // the expiry of its keys in the bundle
	for _, old := range s.cfg.State.Foreign() {
		for _, k := range old.JWT {
			if old.Source == source {
				known[k.ID] = k.NotAfter
			}
		}
	}
	seen := map[string]bool{}
	for i, k := range msg.Keys {
		if err := checkKeyID(k.GetKid()); err != nil {
			return f, fmt.Errorf("JWT key %d: %w", i+1, err)
		}
		if seen[k.Kid] {
			return f, fmt.Errorf("%w: JWT key %q is listed twice", identity.ErrInvalid, k.Kid)
		}
		seen[k.Kid] = true
		key, err := ca.ParseLargePublicKey(k.PublicKey)
		if err != nil {
			return f, fmt.Errorf("JWT key %q: %w", k.Kid, err)
		}
		// An ML-DSA key stays out of the bundle until our own admin has chosen ML-DSA. An error would also cut that
		// cluster off from our bundle.
		unasked := identity.AlgorithmOf(key).PostQuantum() && !s.usesPostQuantum(identity.AuthorityJWT)
		if unasked && known[k.Kid].IsZero() {
			continue
		}
		if k.NotAfter == nil || !k.NotAfter.IsValid() {
			return f, fmt.Errorf("%w: JWT key %q has no valid expiry time", identity.ErrInvalid, k.Kid)
		}
		end := k.NotAfter.AsTime().Truncate(time.Second)
		if latest := now.Add(MaxForeignKeyLife).UTC().Truncate(24 * time.Hour); end.After(latest) {
			end = latest
		}
		// A key keeps its expiry in the bundle whatever this member's clock says. The leader removes expired keys.
		if reported := k.NotAfter.AsTime(); known[k.Kid].After(end) && !known[k.Kid].After(reported) {
			end = known[k.Kid]
		} else if !now.Before(end) && known[k.Kid].IsZero() {
			continue
		}
		for _, a := range s.cfg.State.Authorities() {
			if a.Kind == identity.AuthorityJWT && a.ID == k.Kid && !bytes.Equal(a.PublicKey, k.PublicKey) {
				return f, fmt.Errorf("%w: the downstream cluster's JWT key %q has the same ID as a different key of "+
					"the upstream cluster. Check the downstream cluster, because key IDs do not collide by chance",
					identity.ErrExists, k.Kid)
			}
		}
		f.JWT = append(f.JWT, identity.JWTKey{ID: k.Kid, PublicKey: k.PublicKey, NotAfter: end})
	}
	return f, nil
}

// lacksPostQuantumKey reports whether foreignKeys has left out an unexpired ML-DSA key of the message.
func lacksPostQuantumKey(taken identity.Foreign, msg *downstreamv1.Keys, now time.Time) bool {
	return slices.ContainsFunc(msg.Keys, func(k *downstreamv1.Keys_Key) bool {
		return identity.IsPostQuantum(k.PublicKey) && now.Before(k.GetNotAfter().AsTime()) &&
			!slices.ContainsFunc(taken.JWT, func(o identity.JWTKey) bool { return o.ID == k.Kid })
	})
}

// examineHeldKeysBelow names the downstream clusters that have not followed this cluster to ML-DSA, and those whose
// ML-DSA JWT keys stay out of the bundle. Only the member that has such a cluster's stream knows of them.
func (s *Service) examineHeldKeysBelow(x *checks.Report) {
	signs := s.postQuantumKinds()
	d := s.downstreams
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(d.reports)) {
		b := d.reports[id]
		if b.ended {
			continue
		}

		for _, kind := range signs {
			if b.postQuantum[kind] {
				continue
			}
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Downstream(id),
				Problem: "this cluster's " + string(kind) + " authority signs with ML-DSA, but the downstream " +
					"cluster has not changed to ML-DSA. Its workloads may reject what that authority signs",
				Remedy: rollout.FollowToPostQuantum(kind),
			})
		}

		if !b.heldBack {
			continue
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.General("downstream cluster " + id),
			Problem: "the downstream cluster has an ML-DSA JWT authority, which this cluster keeps out of its " +
				"bundle. The workloads here will reject the tokens that it signs",
			Remedy:  "change this cluster's algorithm too, or have that cluster's admin go back to a classical one",
			Command: "countersign bundle rotate --kind jwt --algorithm ml-dsa-65 --dry-run",
		})
	}
}

func checkKeyID(id string) error {
	if id == "" || len(id) > rpc.MaxKeyID {
		return fmt.Errorf("%w: the downstream cluster's JWT key ID is %d bytes long, but must be 1 to %d bytes",
			identity.ErrInvalid, len(id), rpc.MaxKeyID)
	}
	for _, r := range id {
		if r <= ' ' || r > '~' {
			return fmt.Errorf("%w: the downstream cluster's JWT key ID %q must contain only printable ASCII "+
				"characters, without spaces",
				identity.ErrInvalid, id)
		}
	}
	return nil
}

// hasForeign reports whether the state already has these keys. A downstream cluster sends them on each new stream.
func (s *Service) hasForeign(f identity.Foreign) bool {
	for _, old := range s.cfg.State.Foreign() {
		if old.Source != f.Source {
			continue
		}
		if len(old.JWT) != len(f.JWT) {
			return false
		}
		byID := map[string]identity.JWTKey{}
		for _, k := range old.JWT {
			byID[k.ID] = k
		}
		for _, k := range f.JWT {
			if o, ok := byID[k.ID]; !ok || !bytes.Equal(o.PublicKey, k.PublicKey) || !o.NotAfter.Equal(k.NotAfter) {
				return false
			}
		}
		return true
	}
	return len(f.JWT) == 0
}

// ShortenKeysBelow shortens the JWT keys of a cluster whose downstream entry is gone to the longest token lifetime. An
// operator who deletes the entry does not want to trust the keys for another year.
func (s *Service) ShortenKeysBelow(ctx context.Context) error {
	var errs []error
	for _, f := range s.cfg.State.Foreign() {
		short, late := s.shortened(f, s.cfg.Now())
		if late { // so far only by this member's clock
			now, err := s.cfg.Clock.KnownTime(ctx)
			if err != nil {
				continue
			}
			short, late = s.shortened(f, now)
		}
		if !late {
			continue
		}
		if err := s.cfg.State.PutForeign(ctx, short); err == nil {
			s.cfg.Log.Info("a downstream cluster no longer has an entry; its JWT keys will be removed from the trust "+
				"bundle soon",
				"cluster", f.Source)
		} else {
			errs = append(errs, fmt.Errorf("cluster %s: %w", f.Source, err))
		}
	}
	return errors.Join(errs...)
}

// shortened caps the expiry of a cluster's keys if it has no downstream entry. late reports whether any key changed.
func (s *Service) shortened(f identity.Foreign, now time.Time) (short identity.Foreign, late bool) {
	e, ok := s.cfg.State.Downstream(f.Source)
	if f.Source == identity.SourceUpstream || ok && !e.Expired(now) {
		return f, false
	}
	end := now.Add(identity.MaxJWTTL).UTC().Truncate(time.Second)
	short = identity.Foreign{Source: f.Source, JWT: slices.Clone(f.JWT)}
	for i := range short.JWT {
		if k := &short.JWT[i]; k.NotAfter.After(end) {
			k.NotAfter, late = end, true
		}
	}
	return short, late
}
