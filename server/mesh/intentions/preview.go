package intentions

import (
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/write"
)

// The limits of one ChangeIntentions suffice to replace all rules that the store can hold.
const (
	maxPlanChanges = 310_000
	maxPlanBytes   = 80 << 20
)

// Previews describes what changes of intentions would do.
type Previews struct{ service *Service }

// Previews returns the previews of the service's changes.
func (s *Service) Previews() Previews { return Previews{s} }

// ChangeIntentions judges several changes together.
func (p Previews) ChangeIntentions(
	stream grpc.BidiStreamingServer[adminv1.IntentionChange, adminv1.PreviewResponse]) error {
	var changes []*write.Change
	s, kind := p.service, p.service.kind()
	for size := 0; ; {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return err
		}
		if size += proto.Size(m); size > maxPlanBytes || len(changes) == maxPlanChanges {
			return fmt.Errorf("%w: the request has more than %d changes or %d MiB. Split it into smaller parts",
				identity.ErrInvalid, maxPlanChanges, maxPlanBytes>>20)
		}
		old, _ := s.cfg.State.Intention(m.DeleteId)
		var next *identity.Intention
		if m.Put != nil {
			old, _ = s.cfg.State.Intention(m.Put.Id)
			if next, err = s.replacement(old, m.Put); err != nil {
				return fmt.Errorf("change %d: %w", len(changes)+1, err)
			}
		}
		changes = append(changes, kind.Change(old, next))
	}
	err := s.cfg.Writes.Judge(stream.Context(), changes)
	for i := 0; i < len(changes) && err == nil; i++ {
		err = stream.Send(changes[i].Report.Response())
	}
	return err
}
