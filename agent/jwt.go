package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/bundle/jwtbundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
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
	own := *wl
	own.Evidence = cloneEvidence(wl.Evidence)
	asked := false // by this caller, whose function ran
	request := fmt.Sprintf("%d\x00%d\x00%s\x00%s", key.epoch, edits, key.id, key.audience)
	res := a.jwtGo.DoChan(request, func() (any, error) {
		defer own.Wipe()
		asked = true
		got, err := a.issueJWT(context.WithoutCancel(ctx), &own, audience, id, a.cache.KnownRevisionOf(w))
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
				defer own.Wipe()
				if got, err = a.issueJWT(ctx, &own, audience, id, a.cache.KnownRevisionOf(w)); err != nil {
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

// canonicalAudiences returns the audiences sorted and without duplicates. None may contain a NUL byte, which separates
// them in the cache's keys. It rejects all that a member would, because one bad audience would fail its whole batch.
func canonicalAudiences(in []string) ([]string, error) {
	if err := identity.CheckAudiences(in...); err != nil {
		return nil, err
	}
	for i, a := range in {
		if strings.ContainsRune(a, 0) {
			return nil, fmt.Errorf("%w: audience %d of the request contains a NUL byte", identity.ErrInvalid, i+1)
		}
		if !utf8.ValidString(a) {
			return nil, fmt.Errorf("%w: audience %d of the request is not valid UTF-8", identity.ErrInvalid, i+1)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(in))), nil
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
		got, err := verifyToken(bundle, s.Token)
		if err != nil {
			return fail("%v", err)
		}
		subject, err := identity.ParseWorkloadID(bundle.TrustDomain(), got.Subject)
		if err != nil {
			return fail("%v", err)
		}
		if got.Subject != s.SpiffeId || (!id.IsZero() && subject != id) {
			return fail("the token is for %s, but the response names %q and the request named %q",
				subject, s.SpiffeId, id)
		}
		for _, want := range audience {
			if !got.Audience.Contains(want) {
				return fail("the token of %s is not for audience %q", subject, want)
			}
		}
		expiry := got.Expiry.Time().UTC() // zero if the claim is missing
		if !now.Before(expiry) || len(s.Hint) > identity.MaxHintBytes {
			return fail("the token of %s has expired, or its hint is too long (%d bytes)", subject, len(s.Hint))
		}

		out.svids = append(out.svids, identity.JWTSVID{
			ID: subject, Token: s.Token, Hint: s.Hint, IssuedAt: api.TimeFromWire(s.IssuedAt), ExpiresAt: expiry,
		})
		out.entries, out.keyIDs = append(out.entries, s.EntryId), append(out.keyIDs, got.keyID)
		out.facts = append(out.facts, revocation.OfClaims(subject, got.all))
		if s.IssuedAt != nil && clock.Misdated(s.IssuedAt.AsTime().Add(-identity.Backdate), expiry, now) {
			out.misdated = true
		}
		out.unique = out.unique || got.all["jti"] != nil
		if until := now.Add(expiry.Sub(now) / 2); out.until.IsZero() || until.Before(out.until) {
			out.until, out.ends = until, expiry
		}
	}
	return out, nil
}

// verifiedToken is the content of a token whose signature is valid.
type verifiedToken struct {
	jwt.Claims
	all   map[string]any
	keyID string
}

// verifyToken checks a token's form, signature and dates. It calls go-jose as go-spiffe's jwtsvid.ParseAndValidate
// does. That function does not return the key ID, for which the token would have to be parsed a second time.
func verifyToken(bundle *jwtbundle.Bundle, token string) (*verifiedToken, error) {
	if !identity.IsCompact(token) {
		return nil, errors.New("a token contains characters that are not base64url")
	}
	parsed, err := jwt.ParseSigned(token, identity.JWTAlgorithms[jose.SignatureAlgorithm]())
	if err != nil {
		return nil, errors.New("a token is not a signed JWT")
	}
	header := &parsed.Headers[0]
	if typ, ok := header.ExtraHeaders[jose.HeaderType]; ok && typ != "JWT" && typ != "JOSE" {
		return nil, errors.New("a token's typ is neither JWT nor JOSE")
	}
	key, ok := bundle.FindJWTAuthority(header.KeyID)
	if !ok {
		return nil, fmt.Errorf("a token was signed by key %.100q, which is not in the bundle", header.KeyID)
	}

	got := &verifiedToken{keyID: header.KeyID}
	if err := parsed.Claims(key, &got.Claims, &got.all); err != nil {
		return nil, fmt.Errorf("verifying a token: %w", err)
	}
	if err := got.Validate(jwt.Expected{}); err != nil {
		return nil, fmt.Errorf("checking a token's dates: %w", err)
	}
	if got.Audience.Contains("") {
		return nil, errors.New("a token has an empty audience")
	}
	return got, nil
}
