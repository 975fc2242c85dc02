package main

import (
	"context"
	"net"
	"os"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

// fetch asks for one kind of SVID again and again, each time on a new connection and without a retry. It prints the
// event "svid" or "error" for each request, and "away" while nothing listens on the socket.
func fetch(kind string) {
	socket := strings.TrimPrefix(os.Getenv("SPIFFE_ENDPOINT_SOCKET"), "unix://")
	for range time.Tick(50 * time.Millisecond) {
		conn, err := net.Dial("unix", socket)
		if err != nil {
			seen{Event: "away"}.print()
			continue
		}
		conn.Close()

		if ids, err := fetchOnce(kind); err != nil {
			seen{Event: "error", Error: err.Error()}.print()
		} else {
			seen{Event: "svid", ID: ids[0], SVIDs: len(ids)}.print()
		}
	}
}

// fetchOnce returns at least one ID, because the client rejects an empty response.
func fetchOnce(kind string) (ids []string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	if kind == "jwt" {
		svids, err := workloadapi.FetchJWTSVIDs(ctx, jwtsvid.Params{Audience: "billing"})
		for _, svid := range svids {
			ids = append(ids, svid.ID.String())
		}
		return ids, err
	}

	svids, err := workloadapi.FetchX509SVIDs(ctx)
	for _, svid := range svids {
		ids = append(ids, svid.ID.String())
	}
	return ids, err
}
