package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/bundle/jwtbundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/telemetry/trace"
)

// JWTKey is the key of a cached response. A change of the workload's entries changes its epoch, which invalidates the
// old responses.
type jwtKey struct {
	epoch    uint64
	audience string
	id       string
}

type jwtAnswer struct {
	svids []identity.JWTSVID
	facts []revocation.SVID
	err   error     // a member's refusal, instead
	until time.Time // half-life of the first to expire; of a refusal, see RefusalTTL
	ends  time.Time // when the first does
	// entries holds the ID of the entry behind each of svids.
	entries []string
	// keyIDs names the authorities that signed the tokens.
	keyIDs []string
	// unique says that a token has a jti. Its verifier may accept it only once, so only one caller may get it.
	unique bool
	// misdated says that clock.Misdated was true of a token when it arrived.
	misdated bool
	// edits is Cache.EditsOf from before the request. After a harmless edit, the answer is only a fallback.
	edits uint64
	// notices is Cache.NoticesOf from before the request.
	notices uint64
}

// FetchJWT returns JWT-SVIDs for the audience: for the identity id, or for every identity of the workload if id is
// zero. A response is reused for the same workload, audience set and ID until half of its lifetime is over, unless a
// token in it has a jti.
//
// The workload needs a live X.509-SVID, because members report the end of an identity by that SVID's entries. The error
// wraps identity.ErrInvalid for a bad audience, and is otherwise as for Updates.
func (a *Agent) FetchJWT(ctx context.Context, attest attestor.Func, audience []string,
	id spiffeid.ID) ([]identity.JWTSVID, error) {
	audience, err := canonicalAudiences(audience)
	if err != nil {
		return nil, err
	}
	wl, err := identify(ctx, attest)
	if err != nil {
		return nil, err
	}
	defer wl.Wipe()

	for retries := outdatedRetries; ; retries-- {
		svids, err := a.fetchJWT(ctx, wl, audience, id)
		if !errors.Is(err, cache.ErrOvertaken) || retries == 0 {
			return svids, err
		}
	}
}

// fetchJWT is one attempt of FetchJWT. It returns cache.ErrOvertaken if a change has ended all that a member sent.
func (a *Agent) fetchJWT(ctx context.Context, wl *attestor.Workload, audience []string,
	id spiffeid.ID) ([]identity.JWTSVID, error) {
	enough := time.NewTimer(freshWait) // it includes the wait for a newer X.509-SVID
	defer enough.Stop()
	w, err := a.find(ctx, wl, nil)
	if err != nil {
		return nil, err
	}
	key := jwtKey{audience: strings.Join(audience, "\x00"), id: id.String()}
	if key.epoch, err = a.cache.EpochOf(w); err != nil {
		return nil, err
	}
	now, edits, notices := a.clock.Now(), a.cache.EditsOf(w), a.cache.NoticesOf(w)
	if got, ok := a.jwts.Get(key); ok && got.edits == edits && now.Before(got.until) && a.stillAccepts(got, now) {
		if svids := a.remainingJWTs(w, key, got); svids != nil || got.err != nil {
			return svids, got.err
		}
	}
	if err := tokenNeeded(wl.Key, &wl.Evidence); err != nil {
		if old := a.heldJWTs(w, key); old != nil {
			return old, nil
		}
		return nil, err
	}
	// The request is shared and its response is cached even if all callers leave, so it needs its own copy of the
	// token.
	ev := cloneEvidence(wl.Evidence)
	asked := false // by this caller, whose function ran
	request := fmt.Sprintf("%d\x00%d\x00%s\x00%s", key.epoch, edits, key.id, key.audience)
	res := a.jwtGo.DoChan(request, func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), link.CallTries*link.CallTimeout)
		defer cancel()
		defer clear(ev.Token)
		asked = true
		got, err := a.issueJWT(ctx, ev, audience, id, a.cache.KnownRevisionOf(w))
		if err != nil {
			got = jwtAnswer{err: err, until: a.clock.Now().Add(cache.RefusalTTL)}
		}
		got.edits, got.notices = edits, notices
		switch now, gone := a.cache.EpochOf(w); {
		case got.unique:
			a.jwts.Remove(key) // an older answer is no fallback either
		case a.cache.AwaitsEntry(w, got.entries): // nothing would end the cached answer
		case gone == nil && now == key.epoch && (err == nil || !fault.Transient(err)):
			a.jwts.Add(key, got)
		}
		return got, err
	})
	for {
		select {
		case r := <-res:
			if r.Err != nil {
				if old := a.heldJWTs(w, key); fault.Transient(r.Err) && old != nil {
					return old, nil
				}
				return nil, r.Err
			}
			got := r.Val.(jwtAnswer)
			if got.unique && !asked {
				defer clear(ev.Token)
				ctx, cancel := context.WithTimeout(ctx, link.CallTries*link.CallTimeout)
				defer cancel()
				if got, err = a.issueJWT(ctx, ev, audience, id, a.cache.KnownRevisionOf(w)); err != nil {
					return nil, err
				}
				got.notices = notices
			}
			if svids := a.remainingJWTs(w, key, got); svids != nil {
				return svids, nil
			}
			return nil, cache.ErrOvertaken
		case <-enough.C:
			if old := a.heldJWTs(w, key); old != nil {
				return old, nil
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// heldJWTs returns a cached response that has not expired, or nil. It is the fallback when a renewal fails or is slow.
func (a *Agent) heldJWTs(w *cache.Workload, key jwtKey) []identity.JWTSVID {
	old, ok := a.jwts.Get(key)
	if !ok || !a.clock.Now().Before(old.ends) || !a.stillAccepts(old, a.clock.Now()) {
		return nil
	}

	if old.edits != a.cache.EditsOf(w) {
		// The edit may have ended an identity whose X.509-SVID had expired or had not arrived.
		old = old.only(func(entry string) bool { return a.cache.HoldsEntry(w, entry) })
	}
	return a.remainingJWTs(w, key, old)
}

// remainingJWTs returns the tokens of a response that no change has ended since its request began, or nil.
func (a *Agent) remainingJWTs(w *cache.Workload, key jwtKey, answer jwtAnswer) []identity.JWTSVID {
	answer = answer.only(func(entry string) bool { return !a.cache.LostSince(w, entry, answer.notices) })

	// The epoch is read last, because a new one makes the cache forget the lost entries.
	if now, gone := a.cache.EpochOf(w); gone != nil || now != key.epoch {
		return nil
	}
	return answer.svids
}

// only returns the answer with the tokens of those entries for which keep is true.
func (all jwtAnswer) only(keep func(entry string) bool) jwtAnswer {
	some := all
	some.svids, some.entries = nil, nil
	for i, entry := range all.entries {
		if keep(entry) {
			some.svids, some.entries = append(some.svids, all.svids[i]), append(some.entries, entry)
		}
	}
	return some
}

// stillAccepts reports whether a cached response is not revoked, and its keys are still in the bundle. A key can leave
// before its tokens expire, at a rotation's deadline or by a restore.
func (a *Agent) stillAccepts(answer jwtAnswer, now time.Time) bool {
	hasLeft := func(id string) bool { return !a.bundles.Load().JWT.HasJWTAuthority(id) }
	return !slices.ContainsFunc(answer.keyIDs, hasLeft) && !a.hasRevoked(answer, now)
}

// keyIDOf returns the key ID in the header of a verified token. If that fails, it returns an ID that no bundle has.
func keyIDOf(token string) string {
	parsed, err := jose.ParseSignedCompact(token, identity.JWTAlgorithms[jose.SignatureAlgorithm]())
	if err != nil {
		return ""
	}
	return parsed.Signatures[0].Header.KeyID
}

// canonicalAudiences returns the audiences sorted and without duplicates. None may contain a NUL byte, which separates
// them in the cache's keys.
func canonicalAudiences(in []string) ([]string, error) {
	if err := identity.CheckAudiences(in...); err != nil {
		return nil, err
	}
	for i, a := range in {
		if strings.ContainsRune(a, 0) {
			return nil, fmt.Errorf("%w: audience %d of the request contains a NUL byte", identity.ErrInvalid, i+1)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(in))), nil
}

// jwtOutcome is what one member has answered.
type jwtOutcome struct {
	jwtAnswer
	verdict error // about the workload: the call itself succeeded
	at      *link.Session
}

// issueJWT requests JWT-SVIDs decided at revision since or later. An older revision may include identities that have
// ended.
func (a *Agent) issueJWT(ctx context.Context, ev identity.Evidence, audience []string, id spiffeid.ID,
	since uint64) (jwtAnswer, error) {
	req := &workloadv1.IssueJWTRequest{Evidence: evidenceToWire(ev), Audience: audience}
	if !id.IsZero() {
		req.SpiffeId = id.String()
	}

	ask := func(ctx context.Context, s *link.Session) (jwtOutcome, error) {
		out := jwtOutcome{at: s}
		resp, err := workloadv1.NewWorkloadClient(s.Conn).IssueJWT(ctx, req)
		if err = api.FromStatus(err); err != nil {
			// The call has only one status, so a refusal counts as the workload's. If the agent itself is refused, the
			// Sync stream ends as well. An API server may be down for all members, so that does not end the session.
			if !fault.Transient(err) || isAboutKube(err) {
				out.verdict = err
				return out, nil
			}
			return out, fmt.Errorf("asking for JWT-SVIDs: %w", err)
		}
		a.link.ObserveRevision(s, resp.Revision, 0)
		a.store.SawPosition(epoch.Position{Sequence: resp.BundleSequence, Revision: resp.Revision})
		if resp.Revision < since {
			out.verdict = link.ErrLags
			return out, nil
		}
		step := trace.Step(ctx, "agent.verify")
		out.jwtAnswer, err = verifyJWTs(a.bundles.Load().JWT, resp.Svids, audience, id, a.clock.Now())
		step.End(err)
		a.jwtsIssued.Add(uint64(len(out.svids)))
		if a.hasRevoked(out.jwtAnswer, a.clock.Now()) { // the member has not heard of the revocation
			out.jwtAnswer, out.verdict = jwtAnswer{}, link.ErrLags
		}
		return out, err
	}

	var out jwtOutcome
	err := a.link.Call(ctx, a.link.Slack, func(ctx context.Context, s *link.Session) (err error) {
		out, err = ask(ctx, s)
		return err
	})
	if err != nil {
		return jwtAnswer{}, err
	}
	out = a.jwtElsewhere(ctx, out, ev.Token, ask)

	if errors.Is(out.verdict, identity.ErrWrongTime) { // it has a live X.509-SVID, and so an identity
		return jwtAnswer{}, fault.Unavailable(out.verdict)
	}
	verdict := out.at.SoftenRefusal(awaitsToken(&ev, out.verdict))
	a.noteCallError(verdict)
	if verdict != nil && !fault.Transient(verdict) {
		verdict = fault.Denied(verdict)
	}
	return out.jwtAnswer, verdict
}

// verifyJWTs verifies an answer by the bundle's JWT authorities: signature, audience, subject, expiry (JWT-SVID section
// 5).
func verifyJWTs(bundle *jwtbundle.Bundle, svids []*workloadv1.JWTSVID, audience []string, id spiffeid.ID,
	now time.Time) (jwtAnswer, error) {
	var out jwtAnswer
	fail := func(format string, args ...any) (jwtAnswer, error) {
		return jwtAnswer{}, fmt.Errorf("asking for JWT-SVIDs: %w: "+format,
			append([]any{fault.ErrBadResponse}, args...)...)
	}
	if len(svids) == 0 {
		return fail("the response contains no SVID")
	}
	for _, s := range svids {
		if !identity.IsCompact(s.Token) {
			return fail("a token contains characters that are not base64url")
		}
		got, err := jwtsvid.ParseAndValidate(s.Token, bundle, audience[:1])
		if err != nil {
			return fail("%v", err)
		}
		if got.ID.String() != s.SpiffeId || !id.IsZero() && got.ID != id {
			return fail("the token is for %s, but the response names %q and the request named %q",
				got.ID, s.SpiffeId, id)
		}
		if _, err := identity.ParseWorkloadID(bundle.TrustDomain(), got.ID.String()); err != nil {
			return fail("%v", err)
		}
		for _, want := range audience {
			if !slices.Contains(got.Audience, want) {
				return fail("the token of %s is not for audience %q", got.ID, want)
			}
		}
		if !now.Before(got.Expiry) || len(s.Hint) > identity.MaxHintBytes {
			return fail("the token of %s has expired, or its hint is too long (%d bytes)", got.ID, len(s.Hint))
		}
		out.svids = append(out.svids, identity.JWTSVID{
			ID: got.ID, Token: s.Token, Hint: s.Hint, IssuedAt: api.TimeFromWire(s.IssuedAt), ExpiresAt: got.Expiry,
		})
		out.entries, out.keyIDs = append(out.entries, s.EntryId), append(out.keyIDs, keyIDOf(s.Token))
		out.facts = append(out.facts, revocation.OfClaims(got.ID, got.Claims))
		if s.IssuedAt != nil && clock.Misdated(s.IssuedAt.AsTime().Add(-identity.Backdate), got.Expiry, now) {
			out.misdated = true
		}
		out.unique = out.unique || got.Claims["jti"] != nil
		if until := now.Add(got.Expiry.Sub(now) / 2); out.until.IsZero() || until.Before(out.until) {
			out.until, out.ends = until, got.Expiry
		}
	}
	return out, nil
}
