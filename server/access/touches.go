package access

import (
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// touched is what one request changes or obtains. RoleFor derives from it the role that the request needs.
type touched struct {
	id      string                // a SPIFFE ID that the caller obtains
	entry   string                // the ID of a stored entry that is changed or deleted
	next    *adminv1.Entry        // an entry as it will be
	account string                // the name of a stored ACME account, whose SPIFFE ID counts as obtained
	secret  string                // the name of a secret or transit key
	policy  *adminv1.SecretPolicy // that is set or deleted
	evicted string                // the ID of an agent
	revoked string                // the SPIFFE ID whose SVIDs are revoked
	lifted  string                // the key of a revocation that is deleted
	unknown bool                  // the holder of what is revoked is a person, or may be anybody
	blocks  bool
	liftBan bool
	member  bool // the caller can add a member

	blockFor time.Duration // with blocks: it replaces the stored block
}

// declaration reads a request. ok is false if it is of another type than its method takes.
type declaration func(req any) (t touched, ok bool)

func declare[R any](read func(*R) touched) declaration {
	return func(req any) (touched, bool) {
		r, ok := req.(*R)
		if !ok {
			return touched{}, false
		}
		return read(r), true
	}
}

// nothing declares a call whose method's role is enough, whatever the request says.
func nothing(any) (touched, bool) { return touched{}, true }

func putsEntry(r *adminv1.Entry) touched          { return touched{entry: r.GetId(), next: r} }
func deletesEntry(r *adminv1.NameRequest) touched { return touched{entry: r.GetName()} }
func setsPolicy(r *adminv1.SecretPolicy) touched  { return touched{policy: r} }

func evicts(r *adminv1.NameRequest) touched {
	return touched{evicted: r.GetName(), liftBan: r.GetBanned()}
}

// revokes goes by the request alone. The handler asks again once it knows whose a serial number is.
func revokes(r *adminv1.CreateRevocationRequest) touched {
	return touched{
		revoked: r.GetId(), unknown: r.GetForce() || r.GetPerson() != "",
		blocks: r.GetBlock() != nil, blockFor: r.GetBlock().AsDuration(),
	}
}

func usesKey(r *adminv1.TransitKeyRequest) touched { return transitKey(r.GetName()) }
func transitKey(name string) touched               { return touched{secret: secret.TransitPrefix + name} }

// declarationOf returns nil for a method without a declaration. Every method that on-call or operator may call beyond
// a reader needs one, and otherwise takes the role security.
func declarationOf(method string) declaration {
	switch method {
	case adminv1.Admin_CreateEntry_FullMethodName, adminv1.Admin_UpdateEntry_FullMethodName,
		adminv1.Preview_CreateEntry_FullMethodName, adminv1.Preview_UpdateEntry_FullMethodName:
		return declare(putsEntry)
	case adminv1.Admin_DeleteEntry_FullMethodName, adminv1.Preview_DeleteEntry_FullMethodName:
		return declare(deletesEntry)
	case adminv1.Mint_MintX509_FullMethodName:
		return declare(func(r *adminv1.MintX509Request) touched { return touched{id: r.GetSpiffeId()} })
	case adminv1.Mint_MintJWT_FullMethodName:
		return declare(func(r *adminv1.MintJWTRequest) touched { return touched{id: r.GetSpiffeId()} })

	case adminv1.Admin_CreateToken_FullMethodName:
		return declare(func(r *adminv1.CreateTokenRequest) touched {
			// The handler asks again once it knows whether a replaced name is a member's.
			undecided := r.GetPurpose() == "" && r.GetReplace() != ""
			return touched{member: r.GetPurpose() != identity.JoinAgent && !undecided}
		})
	case adminv1.Admin_EvictAgent_FullMethodName, adminv1.Preview_EvictAgent_FullMethodName:
		return declare(evicts)
	case adminv1.Revocations_CreateRevocation_FullMethodName:
		return declare(revokes)
	case adminv1.Revocations_DeleteRevocation_FullMethodName:
		return declare(func(r *adminv1.RevocationRequest) touched { return touched{lifted: r.GetName()} })

	case adminv1.Secrets_PutSecret_FullMethodName:
		return declare(func(r *secretv1.PutRequest) touched { return touched{secret: r.GetName()} })
	case adminv1.Secrets_GetSecret_FullMethodName:
		return declare(func(r *secretv1.GetRequest) touched { return touched{secret: r.GetName()} })
	case adminv1.SecretSyncs_ReadForSync_FullMethodName:
		return declare(func(r *adminv1.ReadForSyncRequest) touched { return touched{secret: r.GetName()} })
	case adminv1.Secrets_DestroySecret_FullMethodName:
		return declare(func(r *adminv1.DestroySecretRequest) touched { return touched{secret: r.GetName()} })
	case adminv1.Secrets_SetSecretPolicy_FullMethodName, adminv1.Secrets_DeleteSecretPolicy_FullMethodName,
		adminv1.Preview_SetSecretPolicy_FullMethodName, adminv1.Preview_DeleteSecretPolicy_FullMethodName:
		return declare(setsPolicy)
	case adminv1.Transit_CreateTransitKey_FullMethodName:
		return declare(func(r *adminv1.CreateTransitKeyRequest) touched { return transitKey(r.GetName()) })
	case adminv1.Transit_UpdateTransitKey_FullMethodName:
		return declare(func(r *adminv1.UpdateTransitKeyRequest) touched { return transitKey(r.GetName()) })
	case adminv1.Transit_RotateTransitKey_FullMethodName, adminv1.Transit_DeleteTransitKey_FullMethodName:
		return declare(usesKey)

	case adminv1.ACME_CreateACMEAccount_FullMethodName:
		return declare(func(r *adminv1.CreateACMEAccountRequest) touched {
			return touched{id: r.GetAccount().GetSpiffeId()}
		})
	case adminv1.ACME_UpdateACMEAccount_FullMethodName:
		return declare(func(r *adminv1.ACMEAccount) touched { return touched{account: r.GetName()} })
	case adminv1.ACME_RekeyACMEAccount_FullMethodName:
		return declare(func(r *adminv1.RekeyACMEAccountRequest) touched { return touched{account: r.GetName()} })
	case adminv1.ACME_DeleteACMEAccount_FullMethodName:
		return declare(func(r *adminv1.DeleteACMEAccountRequest) touched { return touched{account: r.GetName()} })
	case adminv1.ACME_RemoveACMEClient_FullMethodName:
		return declare(func(r *adminv1.RemoveACMEClientRequest) touched { return touched{account: r.GetName()} })

	case adminv1.Admin_BanAgent_FullMethodName, adminv1.Preview_BanAgent_FullMethodName, // they only take access away
		adminv1.JoinTokens_RevokeJoinToken_FullMethodName,
		adminv1.Admin_TransferLeader_FullMethodName, adminv1.Logging_SetLogLevel_FullMethodName, // they keep it running
		adminv1.Federation_RefreshFederation_FullMethodName, adminv1.Debug_Capture_FullMethodName,
		adminv1.Databases_RotateDatabase_FullMethodName, // nobody learns the password
		adminv1.Intentions_CreateIntention_FullMethodName, adminv1.Intentions_UpdateIntention_FullMethodName,
		adminv1.Intentions_DeleteIntention_FullMethodName, adminv1.Intentions_PreviewIntention_FullMethodName,
		adminv1.Preview_ChangeIntentions_FullMethodName, // no intention is reserved
		adminv1.Manifests_Apply_FullMethodName:          // each part has its own call
		return nothing
	}
	return nil
}
