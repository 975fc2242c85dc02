package secrets

import (
	"context"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
)

func TestOnlyAMemberCanKeepASecretForAnotherID(t *testing.T) {
	away := status.Error(codes.Unavailable, "away")
	for name, c := range map[string]struct {
		paths []string // of the new SVIDs; the secret was read as /w
		down  error
		value string
		err   error
	}{
		"a replaced ID":              {paths: []string{"/new"}, value: "one"},
		"a replaced ID in an outage": {paths: []string{"/new"}, down: away, err: identity.ErrDenied},
		"an added ID in an outage":   {paths: []string{"/w", "/new"}, down: away, value: "one"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(r *rig) {
				updates := make(chan *identity.Update)
				identities := func(ctx context.Context, send func(*identity.Update) error) error {
					if err := send(<-updates); err != nil {
						return err
					}
					<-ctx.Done()
					return ctx.Err()
				}

				r.put("a", "one", 0)
				w := &watcher{r: r}
				go r.Watch(r.t.Context(), as("w"), identities, Request{Names: []string{"a"}},
					func(changed []State) error {
						r.with(func() { w.last = changed[0] })
						return nil
					})
				w.want("one", nil)

				next := &identity.Update{}
				for _, path := range c.paths {
					id := spiffeid.RequireFromString("spiffe://example.org" + path)
					next.SVIDs = append(next.SVIDs, identity.X509SVID{ID: id, NotAfter: r.svidEnd})
				}
				r.with(func() { r.down = c.down })
				updates <- next
				w.want(c.value, c.err)
			})
		})
	}
}
