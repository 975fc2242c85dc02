package cluster_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/storetest"
)

// A follower that lags may still see a finished rotation as pending, and would report that rotation's key as new.
func TestSealRotationAsksTheLeaderFirst(t *testing.T) {
	var state *storetest.State
	var cutOff atomic.Bool
	w := world.New(t, world.Sealed(t, &state), func(c *server.Config) {
		c.Cluster.ReadBarrier = func(context.Context) error {
			if cutOff.Load() {
				return identity.ErrUnavailable
			}
			return nil
		}
	}).Start(t)
	servertest.Eventually(t, "the first key is on record", func() bool { return len(state.SealTerms()) == 1 })

	cutOff.Store(true)
	stream, err := w.Admin(t).RotateSeal(servertest.Context(t), &adminv1.Empty{})
	if err != nil {
		t.Fatal(err)
	}
	progress, err := stream.Recv()
	if err == nil || !strings.Contains(err.Error(), "cannot confirm with the leader") {
		t.Errorf("the rotation answered %v, %v; want an error about the leader", progress, err)
	}
	if terms := state.SealTerms(); len(terms) != 1 {
		t.Errorf("the data keys are %v, want only the first", terms)
	}
}

func TestSealRPCs(t *testing.T) {
	var state *storetest.State
	w := world.New(t, world.Sealed(t, &state)).Start(t)
	c := w.Admin(t)
	servertest.Eventually(t, "the first key is on record", func() bool {
		st, err := c.SealStatus(servertest.Context(t), &adminv1.Empty{})
		return err == nil && len(st.Terms) == 1 && st.Terms[0].State == "active" && st.Values == 2 && st.ValuesOld == 0
	})
	stream, err := c.RotateSeal(servertest.Context(t), &adminv1.Empty{})
	if err != nil {
		t.Fatal(err)
	}
	var last *adminv1.SealProgress
	for {
		p, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		last = p
	}
	if last == nil || last.Phase != "done" || last.Done != 2 {
		t.Errorf("ended with %v", last)
	}
	st, err := c.SealStatus(servertest.Context(t), &adminv1.Empty{})
	if err != nil || len(st.Terms) != 2 || st.Terms[0].State != "retired" || st.Terms[1].State != "active" ||
		st.Terms[1].Values != 2 || st.ValuesOld != 0 {
		t.Errorf("status %v, %v", st, err)
	}
	slices.SortFunc(st.Members, func(a, b *adminv1.SealStatusResponse_Member) int { return cmp.Compare(a.Id, b.Id) })
	if len(st.Members) != 2 || st.Members[0].Kek != "file:/k" || !slices.Equal(st.Members[0].Terms, []uint32{1, 2}) ||
		st.Members[1].Problem != "gone" {
		t.Errorf("members %v", st.Members)
	}
	re, err := c.RewrapSeal(servertest.Context(t), &adminv1.Empty{})
	if err != nil {
		t.Fatal(err)
	}
	var phases []string
	for {
		p, err := re.Recv()
		if err != nil {
			if !errors.Is(err, io.EOF) {
				t.Error(err)
			}
			break
		}
		phases = append(phases, p.Phase)
	}
	if !slices.Equal(phases, []string{"rewrap", "done"}) {
		t.Errorf("rewrap went through %v", phases)
	}

	without := world.New(t).Start(t)
	_, err = without.Admin(t).SealStatus(servertest.Context(t), &adminv1.Empty{})
	servertest.WantCode(t, err, codes.FailedPrecondition, "does not support changing")
}

// Only current members get data keys, not a removed member with a valid SVID. TestEveryRPCHasARule covers other
// callers.
func TestKeyringIsForMembersOnly(t *testing.T) {
	var barrier error
	w := world.New(t, func(c *server.Config) {
		c.Cluster.ReadBarrier = func(context.Context) error {
			return barrier
		}
	}).
		Start(t)
	get := func(path string) ([]byte, error) {
		ctx := servertest.Context(t)
		res, err := memberv1.NewMemberClient(w.Dial(t, w.Certificate(t, path))).Keyring(ctx, &memberv1.KeyringRequest{})
		return res.GetKeyring(), err
	}
	if got, err := get("/countersign/member/m1"); err != nil || string(got) != "the keyring" {
		t.Errorf("a member got %q, %v", got, err)
	}
	for _, path := range []string{"/ns/prod/sa/web", "/countersign/membership/m1"} {
		got, err := get(path)
		servertest.WantCode(t, err, codes.PermissionDenied, "cannot be called by")
		if got != nil {
			t.Errorf("%s got %q", path, got)
		}
	}
	if _, err := memberv1.NewMemberClient(w.Dial(t, nil)).Keyring(servertest.Context(t),
		&memberv1.KeyringRequest{}); err == nil {
		t.Error("a guest got the keyring")
	}
	// A member that cannot confirm the member list refuses.
	barrier = fmt.Errorf("%w: no leader", identity.ErrUnavailable)
	_, err := get("/countersign/member/m1")
	servertest.WantCode(t, err, codes.Unavailable, "cannot confirm the list of members")
	barrier = nil
	// A connection that outlives its SVID.
	conn := w.Dial(t, w.Certificate(t, "/countersign/member/m1"))
	if _, err := memberv1.NewMemberClient(conn).Keyring(servertest.Context(t), &memberv1.KeyringRequest{}); err != nil {
		t.Error(err)
	}
	w.Ahead.Store(int64(2 * time.Hour))
	_, err = memberv1.NewMemberClient(conn).Keyring(servertest.Context(t), &memberv1.KeyringRequest{})
	servertest.WantCode(t, err, codes.Unauthenticated, "expired")
	w.Ahead.Store(0)
	// Removed.
	w.State.Must(w.State.PutMember(t.Context(), identity.Member{ID: "m2", Address: "m2:1"}))
	w.State.Must(w.State.RemoveMember(t.Context(), "m1", time.Now()))
	_, err = memberv1.NewMemberClient(conn).Keyring(servertest.Context(t), &memberv1.KeyringRequest{})
	servertest.WantCode(t, err, codes.PermissionDenied, "not on the list")
	if strings.Contains(w.Log.String(), "the keyring") && strings.Contains(w.Log.String(), "keyring=") {
		t.Error("the keyring is in the log")
	}
}

// TestDropSealRPC asks by the admin API, and for a preview.
func TestDropSealRPC(t *testing.T) {
	var state *storetest.State
	w := world.New(t, world.Sealed(t, &state), func(c *server.Config) {
		health := c.Cluster.Health
		c.Cluster.Health = func(ctx context.Context) ([]peers.MemberHealth, error) { // without the one that is gone
			all, err := health(ctx)
			return all[:1], err
		}
	}).Start(t)
	c := w.Admin(t)
	servertest.Eventually(t, "the first key is on record", func() bool {
		return len(state.SealTerms()) == 1 && state.SealTerms()[0].State == identity.SealActive
	})
	rotation, err := c.RotateSeal(servertest.Context(t), &adminv1.Empty{})
	for err == nil {
		_, err = rotation.Recv()
	}
	if !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}
	p, err := adminv1.NewPreviewClient(world.DialWith(t, w.Socket,
		insecure.NewCredentials())).DropSeal(servertest.Context(t),
		&adminv1.Empty{})
	if err != nil || len(p.Effects) != 1 || !strings.Contains(p.Effects[0], "Data key 1 would be dropped") ||
		len(state.SealTerms()) != 2 {
		t.Errorf("the preview says %v, %v", p, err)
	}
	if res, err := c.DropSeal(servertest.Context(t), &adminv1.Empty{}); err != nil ||
		!slices.Equal(res.Dropped, []uint32{1}) || len(state.SealTerms()) != 1 {
		t.Errorf("dropped %v, %v", res, err)
	}
}
