package world

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/change/manifest"
)

// ApplyOptions is short for the options of an apply.
type ApplyOptions = adminv1.ApplyOptions

// ApplyWorld applies files, in which @ stands for the trust domain.
type ApplyWorld struct {
	*SecretsWorld
	Conn *grpc.ClientConn
}

// ApplyingOver returns the same world, in which files are applied over conn.
func (w *SecretsWorld) ApplyingOver(conn *grpc.ClientConn) ApplyWorld {
	return ApplyWorld{SecretsWorld: w, Conn: conn}
}

// NewApplyWorld starts an ApplyWorld.
func NewApplyWorld(t *testing.T, edits ...func(*server.Config)) ApplyWorld {
	w := NewSecretsWorld(t, append(edits, func(c *server.Config) { // no member lags, so an admin entry counts at once
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
			m1 := peers.MemberStatus{ID: "m1"}
			return []peers.MemberHealth{{MemberStatus: m1, Reachable: true, Applied: 1 << 40}}, nil
		}
	})...)
	return ApplyWorld{w, DialWith(t, w.Socket, insecure.NewCredentials())}
}

// Pruning returns the options of an apply that deletes what its files lack.
func Pruning() *ApplyOptions { return &ApplyOptions{Owner: "git", Prune: true, AllowMassDelete: true} }

func (w ApplyWorld) Send(text string, o *ApplyOptions, dry bool, accept ...string) (*adminv1.ApplyResponse, error) {
	var in manifest.Input
	in.Read("f", []byte(strings.ReplaceAll(text, "@", SecretsTD)))
	if len(in.Faults.Lines) > 0 {
		return nil, in.Faults.Err()
	}
	return manifest.Apply(Accepting(w.T.Context(), accept...), w.Conn, in.Records, o, dry)
}

// Apply returns the kinds of changes, such as "delete create". A diff must have announced them.
func (w ApplyWorld) Apply(text string, o *ApplyOptions, accept ...string) string {
	w.T.Helper()
	var got [2][]string
	for i, dry := range []bool{true, false} {
		res, err := w.Send(text, o, dry, accept...)
		if err != nil {
			w.T.Fatalf("%v: %q in\n%s", err, res.GetFaults(), text)
		}
		for _, c := range res.Changes {
			got[i] = append(got[i], c.Change)
		}
	}
	if !slices.Equal(got[0], got[1]) {
		w.T.Fatalf("diff said %v, and apply %v", got[0], got[1])
	}
	return strings.Join(got[1], " ")
}

func (w ApplyWorld) WantChanges(want, text string, o *ApplyOptions) {
	w.T.Helper()
	if got := w.Apply(text, o); got != want {
		w.T.Fatalf("changes: %q, want %q", got, want)
	}
}

func (w ApplyWorld) Export() string {
	values, err := manifest.Export(w.T.Context(), w.Conn, "")
	var out bytes.Buffer
	w.State.Must(errors.Join(err, manifest.Write(&out, values)))
	return out.String()
}
