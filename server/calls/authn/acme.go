package authn

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// AccountsOf returns the accounts that an ACME certificate may be of. Tags are short, so there can be several.
func (c *Checker) AccountsOf(o origin.Origin) (out []*identity.ACMEAccount) {
	tag, _ := o.Account()
	for _, name := range c.cfg.State.Tagged(origin.Accounts, tag) {
		a, ok := c.cfg.Accounts.ACMEAccount(name)
		if ok && slices.Contains(slices.Collect(origin.AccountTags(a)), tag) {
			out = append(out, a)
		}
	}
	return out
}
