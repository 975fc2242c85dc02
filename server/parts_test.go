package server

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/admin/adminapi"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/write"
)

func TestForgottenPartIsNamed(t *testing.T) {
	type config struct {
		Writes *write.Path
		Access adminapi.Access
		Ready  func() error
		Timer  rpc.Timer `part:"optional"`
		Limit  int
	}
	var notMadeYet *access.Service
	for _, c := range []struct {
		change func(*config)
		want   string // empty: nothing is missing
	}{
		{func(*config) {}, ""},
		{func(c *config) { c.Writes = nil }, "config.Writes"},
		{func(c *config) { c.Access = nil }, "config.Access"},
		{func(c *config) { c.Access = notMadeYet }, "config.Access"},
		{func(c *config) { c.Ready = nil }, "config.Ready"},
	} {
		cfg := config{Writes: new(write.Path), Access: new(access.Service), Ready: func() error { return nil }}
		c.change(&cfg)
		var missing missingParts
		demand(&missing, cfg)
		if err := missing.err(); (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("the missing parts are %v, want %q", err, c.want)
		}
	}
}
