package workloadapi

import (
	"context"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

type revokingSource struct {
	Source
	set *revocation.Set // nil: unknown
}

func (s revokingSource) Revocations(context.Context) (*revocation.Set, error) {
	if s.set == nil {
		return nil, identity.ErrUnavailable
	}
	return s.set, nil
}

func TestValidateRefusesARevokedToken(t *testing.T) {
	const id = "spiffe://example.org/api"
	set := new(revocation.Set).With(revocation.Record{ID: id, Before: time.Now().Add(time.Hour), Revision: 9})
	for name, c := range map[string]struct {
		set    *revocation.Set
		id     string
		claims map[string]any
		want   codes.Code
	}{
		"the stolen token":    {set, id, nil, codes.InvalidArgument},
		"its replacement":     {set, id, map[string]any{revocation.MarkClaim: "9"}, codes.OK},
		"another ID":          {set, id + "2", nil, codes.OK},
		"unknown revocations": {nil, id, nil, codes.Unavailable},
	} {
		f := start(t, func(s *setup) { s.Source = revokingSource{s.Source, c.set} })
		_, err := f.client("web").ValidateJWTSVID(f.ctx(),
			&workload.ValidateJWTSVIDRequest{Audience: "test", Svid: f.d.token(c.id, c.claims, nil)})
		if status.Code(err) != c.want {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
}
