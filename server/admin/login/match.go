package login

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

// selection returns the one field by which a binding selects people.
func selection(b *identity.RoleBinding) audit.Detail {
	switch {
	case b.Domain != "":
		return audit.Detail{Key: "domain", Value: b.Domain}
	case b.Email != "":
		return audit.Detail{Key: "email", Value: b.Email}
	}
	return audit.Detail{Key: "group", Value: b.Group}
}

// Whom says whom a binding selects, as in: the group "platform".
func Whom(b *identity.RoleBinding) string {
	s := selection(b)
	return fmt.Sprintf("the %s %q", s.Key, s.Value)
}

// selects reports whether a binding of the person's provider applies. A domain is never taken from an address, because
// anybody can make a Google account with the address that an employer once gave them.
func selects(b *identity.RoleBinding, person *kube.Person) bool {
	switch {
	case b.Domain != "":
		return isOnly(person.Claims["hd"], b.Domain)
	case b.Email != "":
		verified := slices.Equal(person.Claims["email_verified"], []string{"true"})
		return verified && isOnly(person.Claims["email"], b.Email)
	}
	return slices.Contains(person.Groups, b.Group)
}

// isOnly ignores the case of an ASCII text. The lengths differ if a letter such as the Kelvin sign folds to ASCII.
func isOnly(values []string, want string) bool {
	return len(values) == 1 && len(values[0]) == len(want) && strings.EqualFold(values[0], want)
}

// groupsWithheld reports whether the provider says that the person has more groups than it puts into a token. Entra ID
// then points to Microsoft Graph, and its UserInfo endpoint has no groups either.
func groupsWithheld(person *kube.Person) bool {
	return len(person.Claims["_claim_names."+person.Provider.Login.GroupsClaim]) > 0 ||
		len(person.Claims["hasgroups"]) > 0
}

// needsUserInfo reports whether the ID token lacks something that a binding of its provider selects by.
func (s *Service) needsUserInfo(person *kube.Person) bool {
	lacksGroups := len(person.Groups) == 0 && !groupsWithheld(person)
	lacksAddress := len(person.Claims["email_verified"]) == 0
	return slices.ContainsFunc(s.cfg.Store.RoleBindings(), func(b identity.RoleBinding) bool {
		return b.Provider == person.Provider.Name && (b.Group != "" && lacksGroups || b.Email != "" && lacksAddress)
	})
}

// scopeStands is true for a binding without a scope.
func (s *Service) scopeStands(b *identity.RoleBinding) bool {
	if b.Scope == "" {
		return b.Scope == ""
	}
	found, _ := s.cfg.Scopes.Scope(b.Scope)
	return scope.Stands(found, b.Since)
}

// maxBindings bounds the digests in a person's SVID.
const maxBindings = 100

// bindingsOf returns the binding that gives a person the highest whole role, if there is one, and then those that give
// more in a scope. Its errors name nothing that has a binding.
func (s *Service) bindingsOf(person *kube.Person) (all []*identity.RoleBinding, _ error) {
	var best *identity.RoleBinding
	p, byAddress := person.Provider, false
	for _, b := range s.cfg.Store.RoleBindings() {
		if b.Provider != p.Name {
			continue
		}
		byAddress = byAddress || b.Group == ""
		switch {
		case !selects(&b, person) || !s.scopeStands(&b):
		case b.Scope != "":
			all = append(all, &b)
		case best == nil || !best.Role.Includes(b.Role):
			best = &b
		}
	}
	if best != nil {
		all = slices.DeleteFunc(all, func(b *identity.RoleBinding) bool { return best.Role.Includes(b.Role) })
		all = slices.Insert(all, 0, best)
	}
	if len(all) > maxBindings {
		return nil, fmt.Errorf("%w: %d role bindings match %.100q, but the limit for a session is %d. Ask an admin "+
			"for a cluster-wide role instead", identity.ErrExhausted, len(all), person.Name, maxBindings)
	} else if len(all) > 0 {
		return all, nil
	}
	address := ""
	if byAddress {
		address = fmt.Sprintf(". No role binding matches the domain (hd: %.100q) or the address (email: %.100q, "+
			"email_verified: %.10q)", person.Claims["hd"], person.Claims["email"], person.Claims["email_verified"])
	}
	switch {
	case len(person.Groups) > 0:
		return nil, fmt.Errorf("%w: cannot log in, because no group of %.100q at provider %s has a role (groups: "+
			"%.500q)%s. Ask an admin to give one of these groups a Countersign role with \"countersign role bind "+
			"NAME\"", identity.RefusedNoRole, person.Name, p.Name,
			strings.Join(person.Groups, ", "), address)
	case groupsWithheld(person):
		return nil, fmt.Errorf("%w: %.100q is in too many groups, so provider %s left them all out of the ID token "+
			"(Entra ID does this above 200). Configure the provider to send only the groups that are assigned to the "+
			"application, or use app roles and --groups-claim roles", identity.RefusedNoRole, person.Name, p.Name)
	case byAddress:
		return nil, fmt.Errorf("%w: %.100q has no role, and no groups at provider %s%s. An admin can grant a role "+
			"with \"countersign role bind NAME\"", identity.RefusedNoRole, person.Name, p.Name, address)
	}
	return nil, fmt.Errorf("%w: the ID token of %.100q has no groups in its claim %s. Ask an admin to check that "+
		"provider %s sends groups, and that its --scope and --groups-claim are right. To grant a role without "+
		"groups, use \"countersign role bind NAME\" with --domain or --email",
		identity.RefusedNoRole, person.Name, p.Login.GroupsClaim, p.Name)
}
