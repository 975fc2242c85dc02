package wit

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/exp/bundle/witbundle"
	"github.com/spiffe/go-spiffe/v2/exp/svid/witsvid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// issue makes a key and has a member bind the workload's identities to it.
func (s *Source) issue(ctx context.Context, u *identity.Update, w *attestor.Workload) (tokens, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return tokens{}, fmt.Errorf("creating a WIT-SVID's key: %w", err)
	}
	public, err := x509.MarshalPKIXPublicKey(&key.PublicKey)
	if err != nil {
		return tokens{}, fmt.Errorf("encoding a WIT-SVID's key: %w", err)
	}
	var got tokens
	err = s.agent.Ask(ctx, func(context.Context) (*attestor.Workload, error) { return w, nil }, 0, false, 0,
		func(ctx context.Context, conn grpc.ClientConnInterface, ev *workloadv1.Evidence) (uint64, error) {
			proof, err := ecdsa.SignASN1(rand.Reader, key, identity.WITProofDigest(public, ev.Token, ev.Selectors))
			if err != nil {
				return 0, err
			}
			resp, err := workloadv1.NewWorkloadClient(conn).IssueWIT(ctx,
				&workloadv1.IssueWITRequest{Evidence: ev, PublicKey: public, Proof: proof})
			if err != nil {
				return 0, err
			}
			// The member's clock may be wrong. An error from here makes the agent ask the next member.
			got, err = verify(u, resp.Svids, key)
			return resp.Revision, err
		})
	if api.Code(err) == codes.Unimplemented {
		return tokens{}, status.Error(codes.Unimplemented,
			"the members do not issue WIT-SVIDs. Upgrade the members, and set drafts.wit on each")
	}
	err = api.FromStatus(err)
	refused := errors.Is(err, identity.ErrDenied) || errors.Is(err, identity.ErrUnauthenticated)
	switch {
	case err == nil:
		return got, nil
	case refused && !errors.Is(err, identity.ErrWrongTime):
		return tokens{}, fmt.Errorf("asking for WIT-SVIDs: %w", err)
	}
	return tokens{}, fmt.Errorf("%w: asking for WIT-SVIDs: %v", identity.ErrUnavailable, err)
}

// verify checks an answer as a peer would. It keeps only the identities that u has, in their order, because members
// report the end of no others.
func verify(u *identity.Update, answer []*workloadv1.WITSVID, key *ecdsa.PrivateKey) (tokens, error) {
	own := u.Bundles[u.SVIDs[0].ID.TrustDomain()]
	bundle, authorityOf := witbundle.New(own.TrustDomain), map[string]string{}
	for id := range own.JWT {
		authorityOf[identity.WITKeyID(id)] = id
	}
	for kid, der := range own.WITKeys() {
		public, err := x509.ParsePKIXPublicKey(der)
		if err == nil {
			err = bundle.AddWITAuthority(kid, public)
		}
		if err != nil {
			return tokens{}, fmt.Errorf("reading authority %q: %w", kid, err)
		}
	}
	jwk, err := jose.JSONWebKey{Key: key, Algorithm: string(jose.ES256)}.MarshalJSON()
	if err != nil {
		return tokens{}, fmt.Errorf("encoding the key: %w", err)
	}
	var out tokens
	for _, x := range u.SVIDs {
		i := slices.IndexFunc(answer, func(w *workloadv1.WITSVID) bool { return w.EntryId == x.EntryID })
		if i < 0 {
			continue
		}
		token := answer[i].Token
		got, err := witsvid.ParseAndValidate(token, bundle)
		switch {
		case err != nil:
			return tokens{}, fmt.Errorf("verifying the token of %s: %w", x.ID, err)
		case got.ID != x.ID: // the entry has just changed
			continue
		case !identity.IsCompact(token) || !key.PublicKey.Equal(got.PublicKey) || !time.Now().Before(got.Expiry):
			return tokens{}, fmt.Errorf("the member issued an unusable WIT-SVID (workload identity token) for %s. It "+
				"is malformed, expired or for another key. Check the clocks of this machine and the member", x.ID)
		}
		out.svids = append(out.svids, identity.WITSVID{ID: x.ID.String(), Token: token, Key: string(jwk), Hint: x.Hint})
		if len(x.Chain) > 0 {
			leaf, err := x509.ParseCertificate(x.Chain[0])
			if err != nil {
				return tokens{}, fmt.Errorf("reading the X.509-SVID of %s: %w", x.ID, err)
			}
			out.beside = append(out.beside, revocation.OfCertificate(x.ID, leaf))
		}
		out.authorities = append(out.authorities, authorityOf[got.KeyID])
		if out.expires.IsZero() || got.Expiry.Before(out.expires) {
			out.expires = got.Expiry
		}
	}
	if len(out.svids) == 0 {
		return tokens{}, errors.New("the member returned no WIT-SVID (workload identity token) for any of the " +
			"workload's identities. Its entries may have just changed. Try again")
	}
	return out, nil
}
