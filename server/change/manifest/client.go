package manifest

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/task/idle"
)

// Export asks a member for the values of all records, or of one owner's.
func Export(ctx context.Context, conn grpc.ClientConnInterface, owner string) (values []any, _ error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := adminv1.NewManifestsClient(conn).Export(ctx, &adminv1.ExportRequest{Owner: owner})
	for err == nil {
		var m *adminv1.ExportResponse
		m, err = stream.Recv()
		idle.Progress(ctx)
		for _, w := range m.GetRecords() {
			r, err := FromWire(w)
			if err != nil {
				return nil, err
			}
			values = append(values, r.Value)
		}
	}
	return values, endOfStream(err)
}

// Apply has a member apply the records or, with dry, compare them. Beside an error, the answer holds what had arrived,
// such as the faults.
func Apply(ctx context.Context, conn grpc.ClientConnInterface, records []Record, options *adminv1.ApplyOptions,
	dry bool) (*adminv1.ApplyResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	call, answer := adminv1.NewManifestsClient(conn).Apply, &adminv1.ApplyResponse{}
	if dry {
		call = adminv1.NewManifestsClient(conn).Diff
	}
	stream, err := call(ctx)
	if err != nil {
		return answer, err
	}
	options = proto.CloneOf(options)
	options.Records = uint32(len(records))
	err = Send(records, func(part []*adminv1.ManifestRecord) error {
		m := &adminv1.ApplyRequest{Options: options, Records: part}
		options = nil
		return stream.Send(m)
	})
	if err == nil {
		err = stream.CloseSend()
	} else if errors.Is(err, io.EOF) {
		err = nil // the member has ended the call, and Recv says why
	}
	for err == nil {
		var m *adminv1.ApplyResponse
		if m, err = stream.Recv(); err == nil {
			proto.Merge(answer, m)
		}
	}
	return answer, endOfStream(err)
}

func endOfStream(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
