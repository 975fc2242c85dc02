package member

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/store/seal"
)

// TestDropDataKeys rotates and drops data keys on a cluster that runs. Each member forgets them, and comes back without
// them though it goes through the whole log again, in which everything was sealed under one that is gone.
func TestDropDataKeys(t *testing.T) {
	t.Parallel()
	dir := shortDir(t)
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	members := map[string]*testMember{}
	start := func(name, join string) {
		t.Helper()
		members[name] = startHere(t, dir, name, join, func(*member) {})
	}
	end := func(names ...string) {
		t.Helper()
		for _, name := range names {
			members[name].stop()
		}
		for _, name := range names {
			if err := <-members[name].done; err != nil {
				t.Fatal(err)
			}
		}
	}
	have := func(want ...uint32) {
		t.Helper()
		for _, m := range members {
			for !slices.Equal(m.data.Keyring.Terms(), want) || m.data.Keyring.Active() != want[len(want)-1] {
				if ctx.Err() != nil {
					t.Fatalf("%s has data keys %v, want %v", m.c.Name, m.data.Keyring.Terms(), want)
				}
				time.Sleep(10 * time.Millisecond)
			}
		}
	}
	start("a", "")
	join := func(name string) {
		t.Helper()
		token, err := members["a"].adminClient(t).CreateToken(ctx,
			&adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
		if err != nil {
			t.Fatal(err)
		}
		file := dir + "/join-" + name
		if err := os.WriteFile(file, []byte(token.Token), 0o600); err != nil {
			t.Fatal(err)
		}
		start(name, "join_token_file: "+file+"\n")
	}
	join("b")
	waitSeal(t, ctx, members["a"].adminClient(t), 1)
	rotate := func(by string) {
		t.Helper()
		stream, err := members[by].adminClient(t).RotateSeal(ctx, &adminv1.Empty{})
		for err == nil {
			_, err = stream.Recv()
		}
		if !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
	}
	token, err := members["a"].sealForAll([]byte("token"), nil)
	if err != nil {
		t.Fatal(err)
	}
	rotate("a")
	have(1, 2) // or b may still see this rotation as running, and follow it instead of beginning another
	rotate("b")
	have(1, 2, 3)
	keys, err := seal.ParseKeyring(members["b"].data.Keyring.Plain())
	if err != nil {
		t.Fatal(err)
	}
	unwritable := &member{store: members["b"].store, data: &datadir.Dir{Keyring: keys}} // it never loses a key
	if _, err := unwritable.openUndropped(token, nil); err != nil {
		t.Errorf("a token under a retired key: %v", err)
	}
	preview, err := adminv1.NewPreviewClient(members["b"].adminConn(t)).DropSeal(ctx, &adminv1.Empty{})
	if err != nil || !strings.Contains(strings.Join(preview.Effects, "\n"), "Data key 1 would be dropped") {
		t.Errorf("a dry run: %v, %v", preview, err)
	}
	have(1, 2, 3)
	res, err := members["b"].adminClient(t).DropSeal(ctx, &adminv1.Empty{})
	if err != nil || !slices.Equal(res.Dropped, []uint32{1, 2}) {
		t.Fatalf("dropping: %v, %v", res, err)
	}
	have(3)
	if _, err := unwritable.openUndropped(token, nil); !errors.Is(err, seal.ErrOpen) {
		t.Errorf("a token under a dropped key: %v", err)
	}
	lasting := members["b"].data.MemberKey.Public
	end("a", "b")
	for name := range members { // neither is ready without the other
		members[name] = launchHere(t, dir, name, "", func(*member) {})
	}
	for _, m := range members {
		m.wait(t)
	}
	have(3)
	if !bytes.Equal(members["b"].data.MemberKey.Public, lasting) {
		t.Error("a member lost its lasting key with the data key that it was sealed under")
	}
	rotate("a")
	have(3, 4)

	// An absent member prevents the drop. A third member keeps the quorum, whose loss would give another error.
	join("c")
	client := members["a"].adminClient(t)
	for tolerates := false; !tolerates; time.Sleep(10 * time.Millisecond) {
		status, err := client.ClusterStatus(ctx, &adminv1.Empty{})
		if ctx.Err() != nil {
			t.Fatalf("the third member has no vote: %v, %v", status, err)
		}
		tolerates = status.GetFailureTolerance() == 1
	}
	end("b")
	soon, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	_, err = client.DropSeal(soon, &adminv1.Empty{})
	if err == nil || !strings.Contains(err.Error(), "b (") {
		t.Errorf("with a member away: %v", err)
	}
}
