package store

import (
	"sync"

	"countersign.io/countersign/identity"
)

// A generator makes the data of one type of command for the random log.
type generator struct {
	level  uint32 // repeats the handler's level, so that a mistake in either one fails a test
	weight int    // commands that create records are more frequent, so that the tables fill up
	data   func(*randomLog) any
}

// generators returns the generator of every replicated command.
func generators() map[string]generator {
	generatorsOnce.Do(func() { generatorsByType = newGenerators() })
	return generatorsByType
}

// These are not initialized directly, because the generators of transactions use the other generators.
var (
	generatorsOnce   sync.Once
	generatorsByType map[string]generator
)

func newGenerators() map[string]generator {
	return map[string]generator{
		createEntry:       {1, 6, func(l *randomLog) any { return l.entry() }},
		updateEntry:       {1, 3, (*randomLog).updateEntry},
		deleteEntry:       {1, 1, keyIn(&entryTable)},
		putKubeCluster:    {1, 4, (*randomLog).putKubeCluster},
		deleteKubeCluster: {1, 1, keyIn(&kubeTable)},
		createJoinToken:   {1, 4, (*randomLog).createJoinToken},
		useJoinToken:      {1, 1, (*randomLog).useJoinToken},
		putAgent:          {1, 4, func(l *randomLog) any { return l.agent() }},
		banAgent:          {1, 1, keyIn(&agentTable)},
		evictAgent:        {1, 1, (*randomLog).evictAgent},
		createAuthority:   {1, 1, func(l *randomLog) any { return l.authority(identity.AuthorityActive) }},
		putMember:         {1, 2, (*randomLog).member},
		removeMember:      {1, 1, keyIn(&memberTable)},
		sweep:             {1, 2, (*randomLog).sweep},
		setLevel:          {1, 1, (*randomLog).setEarlierLevel},

		admitAgent:         {2, 1, (*randomLog).admitAgent},
		putSealTerm:        {2, 3, (*randomLog).putSealTerm},
		ackSealTerm:        {2, 6, (*randomLog).ackSealTerm},
		activateSealTerm:   {2, 3, func(l *randomLog) any { return sealTermData{l.pendingTerm().Number} }},
		dropSealTerm:       {2, 1, func(l *randomLog) any { return sealTermData{stored(l, &sealTermTable).Number} }},
		resealAuthority:    {2, 1, (*randomLog).resealAuthority},
		prepareAuthority:   {2, 4, func(l *randomLog) any { return l.authority(identity.AuthorityPrepared) }},
		activateAuthority:  {2, 3, (*randomLog).activateAuthority},
		dropAuthority:      {2, 1, (*randomLog).inactiveAuthority},
		taintAuthority:     {2, 2, (*randomLog).taintAuthority},
		revokeAuthority:    {2, 1, (*randomLog).inactiveAuthority},
		putForeign:         {2, 2, (*randomLog).putForeign},
		putRotation:        {2, 1, (*randomLog).putRotation},
		putFederation:      {2, 3, (*randomLog).putFederation},
		deleteFederation:   {2, 1, keyIn(&federationTable)},
		putFederatedBundle: {2, 1, (*randomLog).putFederatedBundle},

		admitMember:        {3, 1, (*randomLog).member},
		dropSealTerms:      {3, 1, (*randomLog).dropSealTerms},
		putAgentKey:        {3, 1, (*randomLog).putAgentKey},
		seeAgents:          {3, 1, (*randomLog).seeAgents},
		forgetAgents:       {3, 1, (*randomLog).forgetAgents},
		raiseSequence:      {3, 1, (*randomLog).raiseSequence},
		moveAuthorityKey:   {3, 1, (*randomLog).moveAuthorityKey},
		createIntention:    {3, 4, func(l *randomLog) any { return l.intention() }},
		updateIntention:    {3, 2, (*randomLog).updateIntention},
		deleteIntention:    {3, 1, keyIn(&intentionTable)},
		putSecret:          {3, 4, (*randomLog).putSecret},
		destroySecret:      {3, 1, (*randomLog).destroySecret},
		rewrapSecrets:      {3, 1, (*randomLog).rewrapSecrets},
		setSecretPolicy:    {3, 2, (*randomLog).setSecretPolicy},
		deleteSecretPolicy: {3, 1, func(l *randomLog) any { return policyData{*stored(l, &policyTable), l.yes()} }},
		"put_database":     {3, 2, putIn(&databaseTable, (*randomLog).database)},
		"delete_database":  {3, 1, keyIn(&databaseTable)},
		"put_lease":        {3, 2, putIn(&leaseTable, (*randomLog).lease)},
		"delete_lease":     {3, 1, keyIn(&leaseTable)},

		conditional:           {4, 2, (*randomLog).conditional},
		transaction:           {4, 2, (*randomLog).transaction},
		stageTransaction:      {4, 1, (*randomLog).stageTransaction},
		revokeJoinToken:       {4, 1, func(l *randomLog) any { return keyData{l.openToken().ID} }},
		putMigration:          {4, 1, (*randomLog).putMigration},
		revokeToken:           {4, 1, (*randomLog).revokeToken},
		putProvider:           {4, 2, (*randomLog).putProvider},
		deleteProvider:        {4, 1, keyIn(&providerTable)},
		putRoleBinding:        {4, 2, (*randomLog).putRoleBinding},
		deleteRoleBinding:     {4, 1, keyIn(&roleBindingTable)},
		createACMEAccount:     {4, 3, (*randomLog).createACMEAccount},
		updateACMEAccount:     {4, 1, (*randomLog).changeACMEAccount},
		rekeyACMEAccount:      {4, 1, (*randomLog).changeACMEAccount},
		deleteACMEAccount:     {4, 1, (*randomLog).changeACMEAccount},
		joinACMEAccount:       {4, 4, (*randomLog).joinACMEAccount},
		deactivateACMEClient:  {4, 1, (*randomLog).changeACMEClient},
		"reseal_acme_account": {4, 1, resealIn(&acmeTable)},

		putScope:              {5, 3, putIn(&scopeTable, (*randomLog).scope)},
		deleteScope:           {5, 1, keyIn(&scopeTable)},
		recordAuditHead:       {5, 3, (*randomLog).recordAuditHead},
		acknowledgeAuditLoss:  {5, 1, (*randomLog).acknowledgeAuditLoss},
		removeACMEClient:      {5, 1, (*randomLog).changeACMEClient},
		changeACMEClientKey:   {5, 1, (*randomLog).changeACMEClient},
		seeACMEClient:         {5, 1, (*randomLog).changeACMEClient},
		putRevocation:         {5, 3, (*randomLog).putRevocation},
		restoreRevocation:     {5, 1, (*randomLog).restoreRevocation},
		deleteRevocation:      {5, 1, keyIn(&revocationTable)},
		renewKubeCredential:   {5, 1, (*randomLog).renewKubeCredential},
		"reseal_kube_cluster": {5, 1, resealIn(&kubeTable)},

		setACMEContact:             {6, 1, (*randomLog).changeACMEClient},
		beginEpoch:                 {6, 1, (*randomLog).beginEpoch},
		reportLoss:                 {6, 1, (*randomLog).reportLoss},
		adoptRevocations:           {6, 1, (*randomLog).adoptRevocations},
		banAndRevoke:               {6, 1, (*randomLog).banAndRevoke},
		deleteKubeClusterAndRevoke: {6, 1, (*randomLog).deleteKubeClusterAndRevoke},
		destroySecretCopies:        {6, 1, func(l *randomLog) any { return destroyCopiesData{l.secretName()} }},
		renewToken:                 {6, 1, (*randomLog).renewToken},

		"put_left_root":    {8, 2, putIn(&leftRootTable, (*randomLog).leftRoot)},
		"delete_left_root": {8, 1, keyIn(&leftRootTable)},

		"put_backup_key":    {10, 3, putIn(&backupKeyTable, (*randomLog).backupKey)},
		"delete_backup_key": {10, 1, keyIn(&backupKeyTable)},
		"reseal_backup_key": {10, 1, resealIn(&backupKeyTable)},
	}
}

// keyIn generates the data of a command that names one of the table's records.
func keyIn[T any](tb *table[T]) func(*randomLog) any {
	return func(l *randomLog) any { return keyData{tb.key(stored(l, tb))} }
}

// putIn generates the data of a command that creates or replaces a record.
func putIn[T any](tb *table[T], record func(*randomLog) T) func(*randomLog) any {
	return func(l *randomLog) any {
		d := putData[T]{Record: record(l), Replace: l.oneIn(4)}
		if old := must[*T](l.t)(tb.get(l.model.state, tb.key(&d.Record))); old != nil {
			d.Replace, d.IfRevision = !l.oneIn(4), l.ifRevision(tb.revisionOf(old))
		}
		return d
	}
}

// resealIn generates the data of the command that replaces one of the table's sealed fields.
func resealIn[T any](tb *table[T]) func(*randomLog) any {
	return func(l *randomLog) any {
		field := oneOf(l, tb.sealed...)
		r := storedWith(l, tb, func(r *T) bool { return len(*field.value(r)) > 0 })
		return resealFieldData{Key: tb.key(r), Field: field.name, Old: hashOf(string(*field.value(r))), New: l.sealed()}
	}
}
