package server_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/featurelevel"
)

// The test never calls RunLeader, so the member raises the level as a follower would.
func TestMemberServesOnlyFromTheOldestLevel(t *testing.T) {
	t.Parallel()
	const low = featurelevel.Oldest - 1
	var supported atomic.Uint32 // by the other member
	supported.Store(low)
	w := world.New(t, func(c *server.Config) {
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
			return servertest.ThreeMembers(map[string]func(*peers.MemberHealth){
				"m1": supports(featurelevel.Oldest), "m2": supports(featurelevel.Oldest),
				"m3": supports(supported.Load()),
			}), nil
		}
	})
	w.State.ForceLevel(low)
	w.State.Must(w.Services.Authority.EnsureAuthorities(t.Context()))
	ctx, stop := context.WithCancel(t.Context())
	go func() { w.Finished <- w.Server.Run(ctx) }()
	defer func() { stop(); <-w.Finished }()

	servertest.Eventually(t, "the member says that the level is too low", func() bool {
		err := w.Server.Ready()
		return errors.Is(err, identity.ErrUnavailable) &&
			strings.Contains(err.Error(), fmt.Sprint("at feature level ", low))
	})
	admin, revision := w.Admin(t), w.State.Revision()
	_, err := admin.CreateToken(t.Context(), &adminv1.CreateTokenRequest{Purpose: "agent"})
	servertest.WantCode(t, err, codes.Unavailable, "upgrade or stop such members")
	if got := w.State.Revision(); got != revision {
		t.Errorf("the state went from revision %d to %d, want no change", revision, got)
	}
	if status, err := admin.ClusterStatus(t.Context(), &adminv1.Empty{}); err != nil || status.Level != low {
		t.Errorf("ClusterStatus = %v, %v, want level %d", status, err, low)
	}

	supported.Store(featurelevel.Oldest)
	servertest.Eventually(t, "the member is ready", func() bool { return w.Server.Ready() == nil })
	if _, err := admin.CreateToken(t.Context(), &adminv1.CreateTokenRequest{Purpose: "agent"}); err != nil {
		t.Errorf("at level %d: %v", w.State.Level(), err)
	}
}

// supports makes a member hold the cluster's level, and say that it supports the given one.
func supports(level uint32) func(*peers.MemberHealth) {
	return func(h *peers.MemberHealth) {
		h.Info = servertest.Info(func(i *peers.MemberInfo) { i.Level, i.HoldsLevelSince = level, time.Unix(1e9, 0) })
	}
}
