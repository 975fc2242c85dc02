//go:build integration

package secrets

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/secret"
)

// TestSecretsAtTheLimit fills a member with all the values that it takes, and gets every one back from a backup. It
// needs about 20 GiB of disk.
func TestSecretsAtTheLimit(t *testing.T) {
	harness.Slow(t)
	kek := filepath.Join(t.TempDir(), "kek")
	harness.WriteFile(t, kek, []byte(harness.Random(16)))
	w := harness.NewWorld(t, 1, fmt.Sprintf("backup: {key: 'file:%s'}\n", kek))
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Minute)
	defer cancel()
	m, began := w.Members[0], time.Now()
	must := func(what string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
		t.Logf("%s: %.0f s", what, time.Since(began).Seconds())
		began = time.Now()
	}
	conn, err := grpc.NewClient("unix:"+m.Socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	must("connecting", err)
	defer conn.Close()
	admin := adminv1.NewSecretsClient(conn)
	each := func(f func(ctx context.Context, name string, value []byte) error) error {
		g, ctx := errgroup.WithContext(ctx)
		g.SetLimit(32)
		for i := 0; i < secret.MaxTotalBytes/secret.MaxValueBytes && ctx.Err() == nil; i++ {
			g.Go(func() error {
				value := make([]byte, secret.MaxValueBytes)
				_, _ = rand.NewChaCha8([32]byte{byte(i), byte(i >> 8)}).Read(value)
				return f(ctx, fmt.Sprint("shop/", i), value)
			})
		}
		return g.Wait()
	}
	must("filling", each(func(ctx context.Context, name string, value []byte) error {
		_, err := admin.PutSecret(ctx, &secretv1.PutRequest{Name: name, Value: value})
		return err
	}))
	_, err = admin.PutSecret(ctx, &secretv1.PutRequest{Name: "shop/more", Value: []byte("x")})
	if err == nil || !strings.Contains(err.Error(), "Destroy some secrets") {
		t.Errorf("one byte more: %v", err)
	}

	file := filepath.Join(w.Dir, "backup")
	_, err = m.Admin(ctx, harness.Bin, "backup", "save", file)
	must("saving", err)
	m.Kill()
	must("losing the data", os.RemoveAll(filepath.Join(m.Dir, "data")))
	_, err = m.Admin(ctx, harness.Bin, "backup", "restore", file, "-c", filepath.Join(m.Dir, "server.yaml"))
	must("restoring", err)
	must("starting", w.RestartMember(ctx, m))
	must("reading", each(func(ctx context.Context, name string, value []byte) error {
		got, err := admin.GetSecret(ctx, &secretv1.GetRequest{Name: name}, grpc.WaitForReady(true))
		if err == nil && !bytes.Equal(got.GetValue(), value) {
			err = fmt.Errorf("%s has another value", name)
		}
		return err
	}))
}
