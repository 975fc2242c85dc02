package api

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

type atLevel struct {
	adminv1.AdminClient
	level uint32
	asked int
}

func (a *atLevel) ClusterStatus(context.Context, *adminv1.Empty,
	...grpc.CallOption) (*adminv1.ClusterStatusResponse, error) {
	a.asked++
	return &adminv1.ClusterStatusResponse{Level: a.level}, nil
}

// TestLevelsCheckEntry: a member of the previous release would ignore the field, so it is not asked to make such an
// entry.
func TestLevelsCheckEntry(t *testing.T) {
	var l Levels
	c := &atLevel{level: 2}
	keeps := &adminv1.Entry{KeepDefault: identity.DefaultFirst}
	if err := l.CheckEntry(t.Context(), c, &adminv1.Entry{}); err != nil || c.asked != 0 {
		t.Errorf("without the field: %v, asked %d times", err, c.asked)
	}
	if err := l.CheckEntry(t.Context(), c, keeps); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("while a member does not know it: %v", err)
	}
	for _, e := range []*adminv1.Entry{{CommonName: "web"}, {IpAddresses: []string{"10.0.0.7"}}} {
		if err := l.CheckEntry(t.Context(), &atLevel{level: 2}, e); !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("%v while a member does not know it: %v", e, err)
		}
	}
	c.level = 3
	for range 2 {
		if err := l.CheckEntry(t.Context(), c, keeps); err != nil {
			t.Error(err)
		}
	}
	if c.asked != 2 {
		t.Errorf("asked %d times", c.asked)
	}
}
