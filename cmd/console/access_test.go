package console

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
)

func TestPagesShowAccessByKnownNames(t *testing.T) {
	const random = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	answers := map[string]proto.Message{
		"ListRevocations":  &adminv1.ListRevocationsResponse{Revocations: []*adminv1.Revocation{{Reason: "leaked"}}},
		"ListScopes":       &adminv1.ListScopesResponse{Scopes: []*adminv1.Scope{{Secrets: []string{"shop/"}}}},
		"ListRoleBindings": &adminv1.ListRoleBindingsResponse{Bindings: []*adminv1.RoleBinding{{Role: "reader@shop"}}},
		"DescribeIdentity": &adminv1.DescribeIdentityResponse{
			Blocked: "it is revoked", Agents: []*adminv1.Agent{{Id: random, Name: "web-1"}},
			Inbound: []*meshv1.Intention{{Id: random, Action: "allow", From: "spiffe://a/b", To: "spiffe://a/c"}},
		},
	}
	view := pageViewer(t)
	for address, wanted := range map[string][]string{
		"revocations": {"leaked"}, "teams": {"shop/", "reader@shop"},
		"identity?id=/c": {"it is revoked", "web-1", "allow all calls from /b to /c"},
	} {
		got := view(func(method string, _, res proto.Message) error {
			proto.Merge(res, answers[method])
			return nil
		}, address).text()
		for _, want := range wanted {
			if !strings.Contains(got, want) || strings.Contains(got, random) {
				t.Errorf("%s shows %s; want %q, and no random ID", address, got, want)
			}
		}
	}
}
