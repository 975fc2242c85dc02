package wit

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"log/slog"
	"math/big"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// fake is an agent with one workload, and its member. Tokens last 100 s.
type fake struct {
	grpc.ClientConnInterface
	key     *ecdsa.PrivateKey
	first   *identity.Update
	updates chan *identity.Update
	edit    func(claims map[string]any)
	down    atomic.Bool
	calls   atomic.Int32
	source  *Source
	revoked atomic.Pointer[revocation.Set]
}

func newFake() *fake {
	f := &fake{updates: make(chan *identity.Update), edit: func(map[string]any) {}}
	f.key, _ = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	f.first, f.source = f.update("k"), New(f, slog.New(slog.DiscardHandler))
	return f
}

func (f *fake) update(authority string) *identity.Update {
	id := spiffeid.RequireFromString("spiffe://example.org/web")
	der, _ := x509.MarshalPKIXPublicKey(f.key.Public())
	return &identity.Update{
		SVIDs: []identity.X509SVID{{EntryID: "e", ID: id}},
		Bundles: map[spiffeid.TrustDomain]*identity.Bundle{
			id.TrustDomain(): {TrustDomain: id.TrustDomain(), JWT: map[string][]byte{authority: der}},
		},
	}
}

func (f *fake) Updates(ctx context.Context, attest attestor.Func, send func(*identity.Update) error) error {
	_, err := attest(ctx)
	for u := f.first; err == nil; {
		err = send(u)
		select {
		case u = <-f.updates:
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	return err
}

func (f *fake) Ask(ctx context.Context, _ attestor.Func, _ uint64, _ bool, _ time.Duration,
	ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error {
	if f.calls.Add(1); f.down.Load() {
		return identity.ErrUnavailable
	}
	_, err := ask(ctx, f, &workloadv1.Evidence{})
	if err != nil { // the next member
		_, err = ask(ctx, f, &workloadv1.Evidence{})
	}
	return err
}

func (f *fake) Invoke(_ context.Context, _ string, req, resp any, _ ...grpc.CallOption) error {
	public, _ := x509.ParsePKIXPublicKey(req.(*workloadv1.IssueWITRequest).PublicKey)
	claims := map[string]any{"sub": "spiffe://example.org/web", "exp": time.Now().Unix() + 100, "cnf": bound(public)}
	f.edit(claims)
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: f.key},
		(&jose.SignerOptions{}).WithType(identity.WITType).WithHeader("kid", "wit.k"))
	if err != nil {
		return err
	}
	token, err := jwt.Signed(signer).Claims(claims).Serialize()
	resp.(*workloadv1.IssueWITResponse).Svids = []*workloadv1.WITSVID{{EntryId: "e", Token: token}}
	return err
}

func bound(key any) any { return map[string]any{"jwk": jose.JSONWebKey{Key: key, Algorithm: "ES256"}} }

// watch runs a stream, and returns how many different tokens it got.
func (f *fake) watch(ctx context.Context) (int, error) {
	seen := map[string]bool{}
	err := f.source.WatchWITs(ctx,
		func(context.Context) (*attestor.Workload, error) { return &attestor.Workload{Key: "w"}, nil },
		func(all []identity.WITSVID) error { seen[all[0].Token] = true; return nil })
	return len(seen), err
}

// Streams share each renewal. In an outage the tokens serve until they expire, and no longer.
func TestRenewalAndOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, began := newFake(), time.Now()
		time.AfterFunc(60*time.Second, func() {
			if f.down.Store(true); f.calls.Load() != 2 {
				t.Errorf("%d requests in 60 s, want 2", f.calls.Load())
			}
		})
		go f.watch(t.Context())
		n, err := f.watch(t.Context())
		if took := time.Since(began); n != 2 || !errors.Is(err, identity.ErrUnavailable) ||
			took < 144*time.Second || took > 150*time.Second || f.calls.Load() > 25 {
			t.Errorf("%d tokens and %d requests in %v: %v", n, f.calls.Load(), took, err)
		}
	})
}

func TestRevokedKeyIsNotServed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, began := newFake(), time.Now()
		time.AfterFunc(time.Second, func() { f.down.Store(true); f.updates <- f.update("next") })
		_, err := f.watch(t.Context())
		if !errors.Is(err, identity.ErrUnavailable) || time.Since(began) != time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}

// WIT-SVID section 3: the agent hands out nothing that a peer would refuse.
func TestBadAnswers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for claim, value := range map[string]any{
			"nbf": time.Now().Unix() + 90, "exp": time.Now().Unix() - 1, "aud": "db", "sub": "spiffe://example.org/db",
			"cnf": bound(newFake().key.Public()),
		} {
			f := newFake()
			f.edit = func(claims map[string]any) { claims[claim] = value }
			if n, err := f.watch(t.Context()); n != 0 || !errors.Is(err, identity.ErrUnavailable) {
				t.Errorf("a bad %s: %d tokens, %v", claim, n, err)
			}
		}
	})
}

func TestMisdatedTokenIsRequestedElsewhere(t *testing.T) {
	for offset, want := range map[int64]int{-600: 2, 0: 1, 600: 2} {
		synctest.Test(t, func(t *testing.T) {
			f, asked := newFake(), 0
			f.edit = func(claims map[string]any) {
				asked++
				if asked == 1 {
					signed := time.Now().Unix() + offset
					claims["iat"], claims["exp"] = signed, signed+100
				}
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if n, err := f.watch(ctx); n != 1 || asked != want {
				t.Errorf("a member %d s ahead: %d tokens from %d members (%v), want 1 from %d",
					offset, n, asked, err, want)
			}
		})
	}
}

func (f *fake) Revocations(context.Context) (*revocation.Set, error) { return f.revoked.Load(), nil }

func TestTokensAreReplacedWithARevokedSVID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFake()
		with := func(serial int64) *identity.Update {
			u, c := f.update("k"), &x509.Certificate{SerialNumber: big.NewInt(serial)}
			der, _ := x509.CreateCertificate(rand.Reader, c, c, f.key.Public(), f.key)
			u.SVIDs[0].Chain = [][]byte{der}
			return u
		}
		f.first = with(1)
		time.AfterFunc(time.Second, func() { f.updates <- with(2) }) // an ordinary renewal
		time.AfterFunc(2*time.Second, func() {
			f.revoked.Store(new(revocation.Set).With(revocation.Record{Serial: revocation.Serial{19: 1}}))
			f.updates <- with(3)
		})
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if n, _ := f.watch(ctx); n != 2 || f.calls.Load() != 2 {
			t.Errorf("%d tokens from %d requests, want 2", n, f.calls.Load())
		}
	})
}
