package secrets

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/workloadapi"
)

// steady is a source whose identities never change.
type steady struct{ workloadapi.Source }

func (steady) Updates(ctx context.Context, _ attestor.Func, _ func(*identity.Update) error) error {
	<-ctx.Done()
	return ctx.Err()
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func TestService(t *testing.T) {
	dir := must(os.MkdirTemp("", "s")) // short enough for a socket
	defer os.RemoveAll(dir)
	r := &rig{t: t, values: map[string]*secretv1.Secret{}, svidEnd: time.Now().Add(time.Hour)}
	sockets := must(workloadapi.New(workloadapi.Config{Path: filepath.Join(dir, "a"), Source: steady{}, Pod: as("w")}))
	Register(sockets, New(r, slog.New(slog.DiscardHandler)))
	go sockets.Run(t.Context())
	conn := must(grpc.NewClient(sockets.Address(), grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer conn.Close()
	c := secretv1.NewSecretsClient(conn)
	ctx := metadata.AppendToOutgoingContext(t.Context(), "workload.spiffe.io", "true")

	largest := bytes.Repeat([]byte{1}, secret.MaxValueBytes)
	must(c.Put(ctx, &secretv1.PutRequest{Name: "big", Value: largest}))
	if got := must(c.Get(ctx, &secretv1.GetRequest{Name: "big"})); !bytes.Equal(got.Value, largest) {
		t.Error("the largest value does not come back")
	}
	for name, want := range map[string]codes.Code{
		"big#field": codes.NotFound, "other": codes.PermissionDenied, "../big": codes.InvalidArgument,
	} {
		if _, err := c.Get(ctx, &secretv1.GetRequest{Name: name}); status.Code(err) != want {
			t.Errorf("%s: %v: want %v", name, err, want)
		}
	}
	if _, err := c.Get(t.Context(), &secretv1.GetRequest{Name: "big"}); status.Code(err) != codes.InvalidArgument {
		t.Errorf("without the security header: %v", err)
	}
	for _, names := range [][]string{nil, {"a#"}, make([]string, MaxNames+1)} {
		_, err := must(c.Watch(ctx, &secretv1.WatchRequest{Names: names})).Recv()
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("watching %q: %v", names, err)
		}
	}
	r.put("a", `{"x":"y"}`, 0)
	stream := must(c.Watch(ctx, &secretv1.WatchRequest{Names: []string{"a#x", "a#z"}}))
	if x, z := must(stream.Recv()), must(stream.Recv()); x.Name != "a#x" || string(x.Secret.Value) != "y" ||
		!x.IdentityEndsAt.AsTime().Equal(r.svidEnd) ||
		z.Secret != nil || z.Withdrawn.Code != uint32(codes.NotFound) {
		t.Errorf("%v, %v", x, z)
	}
}

func TestWithoutChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t, values: map[string]*secretv1.Secret{}, svidEnd: time.Now().Add(time.Hour)}
		r.Store = New(r, slog.New(slog.DiscardHandler))
		go r.RunWithoutChanges(t.Context())
		r.put("a", "one", 0)
		w := r.watch("w", "a")
		w.want("one", nil)
		r.put("a", "two", 0)
		time.Sleep(2 * longestPause)
		w.want("two", nil)
	})
}
