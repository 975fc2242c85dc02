package admin

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// This file warns where an empty answer may not mean that nothing happened.

// singleFlag is a text flag that warns when a second value takes the place of the first.
type singleFlag struct {
	name     string
	value    *string
	warnings *[]string
}

func (f *auditFilter) single(name string, value *string) *singleFlag {
	return &singleFlag{name, value, &f.overridden}
}

func (s *singleFlag) Type() string   { return "string" }
func (s *singleFlag) String() string { return *s.value }

func (s *singleFlag) Set(text string) error {
	if old := *s.value; old != "" && old != text {
		*s.warnings = append(*s.warnings,
			fmt.Sprintf("--%s takes one value, so %.60q is ignored. Search for it separately", s.name, old))
	}
	*s.value = text
	return nil
}

// doubtsAboutNames is for a query that has found nothing. A question to the member that fails gives no warning.
func doubtsAboutNames(ctx context.Context, conn grpc.ClientConnInterface, q *adminv1.AuditQuery) (warnings []string) {
	for _, name := range []string{q.Who, q.Subject} {
		rest, isID := strings.CutPrefix(name, "spiffe://")
		domain, path, _ := strings.Cut(rest, "/")
		if !isID || path == "" {
			continue
		}
		if strings.HasSuffix(path, "/") {
			warnings = append(warnings,
				fmt.Sprintf("%.200q ends with a slash, so it matches only the IDs under that path. To match the ID "+
					"itself, remove the slash", name))
		}
		if own := trustDomainOf(ctx, conn); own != "" && own != domain {
			warnings = append(warnings,
				fmt.Sprintf("this cluster's trust domain is %q. Check the spelling of %.200q, unless it is a "+
					"federated trust domain",
					own, domain))
		}
	}
	return warnings
}

func trustDomainOf(ctx context.Context, conn grpc.ClientConnInterface) (name string) {
	_ = ownRecords(ctx, conn, &adminv1.AuditQuery{Tail: 1}, func(m *adminv1.AuditRecords) error {
		name += m.TrustDomain // only one message has it
		return nil
	})
	return name
}
