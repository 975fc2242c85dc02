package membership

import (
	"errors"
	"strings"
	"testing"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

func TestFailedJoinNamesTheMemberWithItsAddress(t *testing.T) {
	const remove, retry = "`countersign cluster remove ip-10-0-0-2`", "try again with the same token"
	members := []peers.MemberStatus{{ID: "ca-2", Address: "ca-2:8443"}, {ID: "ip-10-0-0-2", Address: "ca-1:8443"}}
	for _, c := range []struct {
		cause         error
		address, want string
	}{
		{identity.ErrPrecondition, "ca-1:8443", remove},
		{identity.ErrPrecondition, "ca-4:8443", retry},
		{identity.ErrUnavailable, "ca-1:8443", retry},
	} {
		err := explainFailedAdd(c.cause, &memberv1.JoinRequest{Id: "ca-1", Address: c.address}, members)
		if !errors.Is(err, c.cause) || !strings.HasSuffix(err.Error(), c.want) {
			t.Errorf("%v at %s: got %q, want an error that ends with %q", c.cause, c.address, err, c.want)
		}
	}
}
