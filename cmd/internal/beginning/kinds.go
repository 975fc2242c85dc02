package beginning

import (
	"context"
	"errors"
	"io"
	"strings"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

const (
	pageSize = 1000
	idLength = 26 // of the IDs that members make: base32 in upper case
	// safeLength leaves 20 random bits in a beginning even where the first eight characters of an ID tell the time.
	safeLength = 12
)

// beginWith returns the names that begin with given.
func beginWith[T any](given string, all []T, name func(T) string) (out []string) {
	for _, x := range all {
		if strings.HasPrefix(name(x), given) {
			out = append(out, name(x))
		}
	}
	return out
}

// entries are also found by their whole SPIFFE ID.
func entries() kind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) (ids []string, _ string, _ error) {
		res, err := adminv1.NewAdminClient(conn).ListEntries(ctx,
			&adminv1.ListRequest{PageSize: pageSize, PageToken: token})
		for _, e := range res.GetEntries() {
			if strings.HasPrefix(strings.ToUpper(e.Id), strings.ToUpper(given)) ||
				e.SpiffeId == given || e.SpiffeId == "spiffe://"+given {
				ids = append(ids, e.Id)
			}
		}
		return ids, res.GetNextPageToken(), err
	}
	whole := func(given string) bool {
		return len(given) >= idLength && !strings.Contains(given, "/") && given == strings.ToUpper(given)
	}
	return kind{plural: "entries", page: page, whole: whole, certain: func(_, _ string) bool { return true }}
}

// entriesToChange refuses a beginning so short that it may fit another entry once the one that was meant is gone.
func entriesToChange() kind {
	k := entries()
	k.shortest = safeLength
	return k
}

// agents are also found without the part that all their IDs share, as in kube/prod/node-7.
func agents() kind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) (ids []string, _ string, _ error) {
		res, err := adminv1.NewAdminClient(conn).ListAgents(ctx,
			&adminv1.ListRequest{PageSize: pageSize, PageToken: token})
		for _, g := range res.GetAgents() {
			own := ownPart(g.Id)
			if own == given { // node-1 is not ambiguous because there is a node-10
				return []string{g.Id}, "", nil
			}
			if strings.HasPrefix(g.Id, given) || strings.HasPrefix(own, given) {
				ids = append(ids, g.Id)
			}
		}
		return ids, res.GetNextPageToken(), err
	}
	return kind{plural: "agents", page: page, certain: func(given, id string) bool { return given == ownPart(id) }}
}

func ownPart(agentID string) string {
	_, own, _ := strings.Cut(agentID, "/countersign/agent/")
	return own
}

func intentions() kind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) (ids []string, _ string, _ error) {
		res, err := adminv1.NewIntentionsClient(conn).ListIntentions(ctx,
			&adminv1.ListIntentionsRequest{PageSize: pageSize, PageToken: token})
		for _, r := range res.GetIntentions() {
			if strings.HasPrefix(strings.ToUpper(r.Id), strings.ToUpper(given)) {
				ids = append(ids, r.Id)
			}
		}
		return ids, res.GetNextPageToken(), err
	}
	return kind{plural: "intentions", page: page}
}

func federations() kind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, _ string) ([]string, string, error) {
		res, err := adminv1.NewFederationClient(conn).ListFederations(ctx, &adminv1.Empty{})
		return beginWith(given, res.GetFederations(), (*adminv1.FederationRelationship).GetTrustDomain), "", err
	}
	return kind{plural: "trust domains", page: page}
}

func secrets() kind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) ([]string, string, error) {
		folder := given[:strings.LastIndex(given, "/")+1]
		res, err := adminv1.NewSecretsClient(conn).ListSecrets(ctx,
			&adminv1.ListSecretsRequest{Prefix: folder, PageToken: token})
		return beginWith(given, res.GetSecrets(), (*adminv1.SecretInfo).GetName), res.GetNextPageToken(), err
	}
	return kind{plural: "secrets", page: page}
}

func transitKeys() kind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, token string) ([]string, string, error) {
		res, err := adminv1.NewTransitClient(conn).ListTransitKeys(ctx,
			&adminv1.ListTransitKeysRequest{PageToken: token})
		return beginWith(given, res.GetKeys(), (*adminv1.TransitKey).GetName), res.GetNextPageToken(), err
	}
	return kind{plural: "keys", page: page}
}

func databases() kind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, _ string) ([]string, string, error) {
		res, err := adminv1.NewDatabasesClient(conn).ListDatabases(ctx, &adminv1.ListDatabasesRequest{})
		return beginWith(given, res.GetDatabases(), (*adminv1.Database).GetName), "", err
	}
	return kind{plural: "databases", page: page}
}

func namespaces() kind {
	page := func(ctx context.Context, conn *grpc.ClientConn, given, _ string) (names []string, _ string, _ error) {
		stream, err := adminv1.NewMeshClient(conn).ListMesh(ctx, &adminv1.ListMeshRequest{})
		for err == nil {
			var part *adminv1.ListMeshResponse
			if part, err = stream.Recv(); errors.Is(err, io.EOF) {
				return names, "", nil
			}
			if name := part.GetNamespace().GetName(); strings.HasPrefix(name, given) {
				names = append(names, name)
			}
		}
		return nil, "", err
	}
	// The name only filters a list, so the command would succeed with an unknown one.
	return kind{plural: "namespaces", page: page, whole: func(string) bool { return false }}
}
