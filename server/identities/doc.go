// Package identities holds the services that decide who gets an SVID, and whose SVIDs count. Start with package
// issuance, which signs for workloads, and package admission, which attests agents. Package push tells agents of the
// changes that concern them, and package revocations withdraws identities. Packages providers and acmeaccounts add
// other kinds of evidence, and package federations manages the trust in other trust domains.
package identities
