package errtext

// secretRewordings is the part of rewordings about data keys and secrets.
var secretRewordings = []rewording{
	// Data keys.
	{
		"seal term %v is pending: let it become active, or drop it",
		"cannot create another data key (for encryption at rest) while data key $1 is still pending. Wait until" +
			" it is active. To see which members have it, run: `countersign seal status`",
	},
	{
		"seal term %v: there is a term %v already, and numbers only go up",
		"cannot create data key $1 (for encryption at rest), because key $2 was created first. To see the current " +
			"keys, run: `countersign seal status`",
	},
	{
		"seal term %v has another key than the one that %v says it keeps",
		"the copy of data key $1 (for encryption at rest) on member $2 does not match the cluster's key. To see " +
			"which members have each key, run: `countersign seal status`",
	},
	{
		"seal term %v is %v: only a pending one becomes active",
		"cannot activate data key $1 (for encryption at rest), because it is already $2. To see the current " +
			"key, run: `countersign seal status`",
	},
	{
		"seal term %v waits for members to fetch its key",
		"data key $1 (for encryption at rest) cannot be activated until every member has fetched it. Make sure that " +
			"these members are running",
	},
	{
		"seal term %v is active: make another one active first",
		"data key $1 is active, and cannot be dropped while it encrypts the cluster's stored data. To replace " +
			"it, run: `countersign seal rotate`",
	},
	{
		"the key is sealed under seal term %v, which is not there: seal it under the active one",
		"the value was not stored, because it was encrypted with data key $1, which the cluster no longer has. Try " +
			"again",
	},
	{
		"is sealed under seal term %v: seal it anew first",
		"is still encrypted with data key $1, so that encryption key cannot be deleted yet. To see what each " +
			"key encrypts, run: `countersign seal status`",
	},
	{
		"the keys of %v secrets are sealed under seal term %v: seal them anew first",
		"data key $2 still encrypts $1 of the stored secrets, and cannot be deleted until they are " +
			"re-encrypted. To see what each key encrypts, run: `countersign seal status`",
	},
	{
		"seal term %v with a key ID of %v bytes: want a number from 1 on, and %v bytes",
		"data key $1 (for encryption at rest) has an invalid number or ID (the ID has $2 bytes, expected $3). " +
			"Either the data is damaged, or this is a bug in Countersign",
	},
	{"resealing %v of ", "cannot re-encrypt the field $1 of "},
	{
		": want a sealed field and a ciphertext",
		", because the internal request is invalid. This is probably a bug in Countersign",
	},
	{
		"%v keys in one batch: at the most %v",
		"too many secrets to re-encrypt in one batch ($1, the limit is $2). This is a bug in Countersign",
	},
	{
		"%v has changed: read it again",
		"$1 was changed by another request while it was being re-encrypted. Try again",
	},

	// Secrets.
	{
		"lease %v needs a random ID, an identity, and an expiry after its creation",
		"the record of database lease $1 is malformed. Either the data is damaged, or this is a bug in " +
			"Countersign",
	},
	{
		"the versions of secret %v are out of order",
		"the record of secret $1 is damaged (its versions are out of order)",
	},
	{
		"has a malformed number, ID or writer",
		"has an invalid number, ID or author. Either the data is damaged, or this is a bug in Countersign",
	},
	{
		"secret %v has %v versions, or a malformed last ID",
		"the version history of secret $1 is invalid (versions: $2). Either the data is damaged, or this is a " +
			"bug in Countersign",
	},
	{
		"policy %v is not in its normal form",
		"the record of secret policy $1 is malformed. Either the data is damaged, or this is a bug in Countersign",
	},
	{
		"the revoked tokens of %v are malformed",
		"the list of revoked Vault API tokens for $1 is malformed. Either the data is damaged, or this is a bug in " +
			"Countersign",
	},
	{
		"a renewed token of %v is malformed",
		"the record of a renewed Vault API token of $1 is malformed. Either the data is damaged, or this is a bug in " +
			"Countersign",
	},
	{
		"%v identities have revoked tokens that have not expired: try again later, or deny %v by a policy",
		"the token was not revoked, because the list of revoked Vault API tokens is full ($1 identities). Try again " +
			"later, or deny $2 with a secret policy",
	},
	{
		"has %v revoked tokens that have not expired",
		"has reached the limit of $1 revoked Vault API tokens. Try again when some have expired",
	},
	{
		"has %v renewed tokens that have not expired",
		"has reached the limit of $1 renewed Vault API tokens. Log in again instead of renewing",
	},
	{
		"is guarded: changing it needs the role security",
		"is protected (it was set with --guarded), so only an admin with the role security can change it",
	},
	{
		"there are %v policies for secrets: delete some, or use wider ones",
		"there are already $1 secret policies. Delete some, or combine them under wider prefixes",
	},
	{"the policy allows nothing: name some of", "the secret policy has no capabilities. Specify one or more of"},
	{"capability %v: use some of", "unknown capability $1. Use one or more of"},
	{", which is about keys: set it on", ", which applies only to transit keys. Set the policy on"},
	{
		"; a prefix is like shop/, an exact name, or / for all",
		". Use a prefix such as shop/, the exact name of a secret, or / for all secrets",
	},
	{
		", which is not ASCII and may only look like it: type the name again",
		", which is not an ASCII character. Type the name instead of pasting it",
	},
	{
		"has an empty segment: remove the slash at its start or end, or the doubled one",
		"has an empty segment. Remove the leading, trailing or doubled slash",
	},
	{
		": keep large data elsewhere, and its key here",
		". Store large data elsewhere in encrypted form, and keep only its encryption key as a secret",
	},
	{": its oldest is %v and its newest %v", ". The oldest version is $1, and the newest is $2"},
	{
		"has changed since version %v was prepared: read it again",
		"changed while version $1 was being written. Review the change and try again",
	},
	{
		"would be one more than the %v that a cluster keeps: destroy some first",
		"cannot be created, because the limit of $1 secrets is reached. Destroy unused secrets first",
	},
	{
		"is the newest of secret %v, and version %v would be delivered in its place: put",
		"is the newest version of secret $1. If it were destroyed, workloads would get the older version $2. Put",
	},
	{
		"the put of secret %v does not come from the envelope",
		"cannot store secret $1, because its value was not encrypted correctly. This is probably a bug in " +
			"Countersign",
	},
	{"a database's name has 1 to 63", "a database name must have 1 to 63"},
	{`"_" and "-", and begins with a letter or digit`, `"_" and "-", and must begin with a letter or digit`},
	{
		"with this value of %v all secrets would take more than %v GiB: destroy",
		"cannot store $1, because all secrets together would exceed the limit of $2 GiB. Destroy",
	},
	{"has a new version: read it again", "got a new version during this request. Review the change and try again"},
	{
		"the data key of secret %v is not wrapped by the keyring",
		"the encryption key of secret $1 is malformed. Either the data is damaged, or this is a bug in Countersign",
	},
}
