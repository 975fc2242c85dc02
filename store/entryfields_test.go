package store

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
)

// An older member stops at a field that it does not know, so each later field must need a level.
func TestEveryLaterEntryFieldNeedsALevel(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		"ID Selectors SPIFFEID X509TTL JWTTTL DNSNames Hint FederatesWith Admin " +
			"ExpiresAt CreatedAt Revision": "level 1 has them",
	}, func(e *identity.Entry) any { return levelOfEntry(e) })
}

// A refusal must name the feature that the cluster lacks. The last case of needOfEntry names those of level 2.
func TestEveryLaterEntryFieldIsNamedInItsRefusal(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		"ID Selectors SPIFFEID X509TTL JWTTTL DNSNames Hint FederatesWith": "level 1 has them",
		"Admin ExpiresAt CreatedAt Revision":                               "level 1 has them",
		"Downstream AdminRole":                                             "the last case names them",
		entryfields.NotSent:                                                entryfields.NotSentReason,
	}, func(e *identity.Entry) any {
		_, feature := needOfEntry(e)
		return feature
	})
}

// The tests of determinism, snapshots and damage see only the fields that the random log stores.
func TestEveryEntryFieldIsInTheRandomLog(t *testing.T) {
	l := newRandomLog(t, rand.New(rand.NewPCG(5, 6)))
	var seen []*entryRecord
	for level := uint32(1); level <= Level; level++ {
		l.add(setLevel, setLevelData{level})
		for range 100 {
			l.addOneOf(createEntry, updateEntry, deleteEntry, putScope)
		}
		seen = append(seen, must[[]*entryRecord](t)(entryTable.all(l.model.state))...)
	}

	entryfields.Covered(t, nil, func(field reflect.StructField) bool {
		return slices.ContainsFunc(seen, func(r *entryRecord) bool {
			return !reflect.ValueOf(r.Entry).FieldByIndex(field.Index).IsZero()
		})
	})
}
