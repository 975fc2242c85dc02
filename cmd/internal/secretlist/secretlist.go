// Package secretlist reads the filter of a list of secrets or policies, for the commands and for the console. To the
// API, shop is only the secret of that name, but somebody who types it also means the names below shop/.
package secretlist

import (
	"cmp"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Prefixes returns the prefixes that a filter stands for, in the order of their names.
func Prefixes(filter string) []string {
	if filter == "" || strings.HasSuffix(filter, "/") {
		return []string{filter}
	}
	return []string{filter, filter + "/"}
}

// PolicyPage calls ListSecretPolicies.
type PolicyPage func(*adminv1.ListSecretPoliciesRequest) (*adminv1.ListSecretPoliciesResponse, error)

// Policies returns all policies that affect the names of a filter, sorted by prefix and ID.
func Policies(filter string, page PolicyPage) (all []*adminv1.SecretPolicy, _ error) {
	for _, prefix := range Prefixes(filter) {
		for token := ""; ; {
			res, err := page(&adminv1.ListSecretPoliciesRequest{Prefix: prefix, PageToken: token})
			if err != nil {
				return nil, err
			}
			all = append(all, res.Policies...)
			if res.NextPageToken == "" || res.NextPageToken == token {
				break
			}
			token = res.NextPageToken
		}
	}

	// A policy on a wider prefix is in both answers.
	order := func(a, b *adminv1.SecretPolicy) int {
		return cmp.Or(cmp.Compare(a.Prefix, b.Prefix), cmp.Compare(a.Id, b.Id))
	}
	slices.SortFunc(all, order)
	return slices.CompactFunc(all, func(a, b *adminv1.SecretPolicy) bool { return order(a, b) == 0 }), nil
}
