package dynamodb

import (
	"errors"
	"fmt"
	"time"

	"github.com/aws/smithy-go"
)

// Severity is the result of a check.
type Severity string

const (
	OK      Severity = "ok"
	Warning Severity = "warning" // the table works, but the setting should be fixed
	Failed  Severity = "failed"  // the table cannot serve as an arbiter
)

// Finding is the result of checking one operation or table setting.
type Finding struct {
	Check    string // such as "GetItem" or "deletion protection"
	Severity Severity
	Detail   string // what was found and how to fix it
}

func (f Finding) String() string { return fmt.Sprintf("%s: %s: %s", f.Check, f.Severity, f.Detail) }

func good(name, format string, args ...any) Finding {
	return Finding{name, OK, fmt.Sprintf(format, args...)}
}

func warning(name, format string, args ...any) Finding {
	return Finding{name, Warning, fmt.Sprintf(format, args...)}
}

func bad(name, format string, args ...any) Finding {
	return Finding{name, Failed, fmt.Sprintf(format, args...)}
}

// Report is the result of Store.Check.
type Report struct {
	Table    string
	Findings []Finding
	// Reads is the number of reads behind the round-trip times below, or 0 if a read failed.
	Reads            int
	Min, Median, Max time.Duration
}

// Severity returns the highest severity among the findings.
func (r Report) Severity() Severity {
	worst := OK
	for _, f := range r.Findings {
		if f.Severity == Failed || f.Severity == Warning && worst == OK {
			worst = f.Severity
		}
	}
	return worst
}

// Error codes that have no type in the SDK.
const (
	codeUnknownOperation = "UnknownOperationException" // DynamoDB Local lacks the operation
	codeAccessDenied     = "AccessDeniedException"
)

func hasCode(err error, code string) bool {
	apiErr, ok := errors.AsType[smithy.APIError](err)
	return ok && apiErr.ErrorCode() == code
}
