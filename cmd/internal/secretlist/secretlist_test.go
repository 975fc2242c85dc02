package secretlist

import (
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestNameAlsoStandsForItsDirectory(t *testing.T) {
	answers := map[string][]string{"shop": {"/", "shop"}, "shop/": {"/", "shop/", "shop/key"}, "": {"/", "bank/"}}
	page := func(req *adminv1.ListSecretPoliciesRequest) (*adminv1.ListSecretPoliciesResponse, error) {
		res := &adminv1.ListSecretPoliciesResponse{}
		for _, prefix := range answers[req.Prefix] { // a page has one policy
			if prefix > req.PageToken {
				res.Policies, res.NextPageToken = []*adminv1.SecretPolicy{{Prefix: prefix}}, prefix
				break
			}
		}
		return res, nil
	}

	for filter, want := range map[string]string{
		"shop": "/ shop shop/ shop/key", "shop/": "/ shop/ shop/key", "": "/ bank/", "sho": "",
	} {
		policies, err := Policies(filter, page)
		var prefixes []string
		for _, p := range policies {
			prefixes = append(prefixes, p.Prefix)
		}
		if got := strings.Join(prefixes, " "); err != nil || got != want {
			t.Errorf("the filter %q finds policies on %q (%v), want %q", filter, got, err, want)
		}
	}
}
