/* Parses the headers of sends, in JSON or in the ROCKETMQ format, with long or one-letter field names. Headers that are
   malformed or ambiguous are left to Python: see quorate/remoting/fast_headers.py. */

#include "requests.h"
#ifdef __SSE2__
#include <emmintrin.h>
#endif

#define SEND_MESSAGE 10
#define SEND_MESSAGE_V2 310
#define SEND_BATCH_MESSAGE 320
#define FLAG_ONEWAY 2

#define IS(text, literal) is_text(text, literal, sizeof(literal) - 1)

/* The fields of a send, in the order of their one-letter names, `a` to `m`. */
enum {
    GROUP, TOPIC, TEMPLATE, TEMPLATE_QUEUES, QUEUE_ID, SYS_FLAG, BORN_MS, MESSAGE_FLAG, PROPERTIES, RECONSUME_TIMES,
    UNIT_MODE, MAX_RECONSUME_TIMES, BATCH, KNOWN_FIELDS
};

/* The values that a header has under one kind of names. */
typedef struct {
    uint32_t seen; /* one bit per field; the other items of `values` are not initialized */
    Text values[KNOWN_FIELDS];
} Values;

/* A header that is being parsed. */
typedef struct {
    Request *request;
    Scratch *scratch;
    int64_t code, flag;
    int has_code, has_fields;
    Values by_letter, by_name;
} Header;

/* Return the field that has this long name, or KNOWN_FIELDS. */
static inline int field_named(Text name)
{
    switch (name.length) {
    case 4:
        return IS(name, "flag") ? MESSAGE_FLAG : KNOWN_FIELDS;
    case 5:
        return IS(name, "topic") ? TOPIC : IS(name, "batch") ? BATCH : KNOWN_FIELDS;
    case 7:
        return IS(name, "queueId") ? QUEUE_ID : IS(name, "sysFlag") ? SYS_FLAG : KNOWN_FIELDS;
    case 13:
        return IS(name, "producerGroup") ? GROUP : IS(name, "bornTimestamp") ? BORN_MS : KNOWN_FIELDS;
    default:
        return IS(name, "unitMode") ? UNIT_MODE : IS(name, "properties") ? PROPERTIES
            : IS(name, "reconsumeTimes") ? RECONSUME_TIMES : IS(name, "maxReconsumeTimes") ? MAX_RECONSUME_TIMES
            : IS(name, "defaultTopicQueueNums") ? TEMPLATE_QUEUES : KNOWN_FIELDS;
    }
}

static int is_same_value(Text one, Text other)
{
    return one.start && other.start ? is_text(one, other.start, other.length) : one.start == other.start;
}

/* Store one header field. Returns 0 if it repeats a field with another value. */
static inline int note_field(Header *header, Text name, Text value)
{
    Request *request = header->request;
    if (request->fields && request->field_count < FIELDS_MAX)
        request->fields[request->field_count] = (Field){name, value};
    request->field_count++;
    Values *values = name.length == 1 ? &header->by_letter : &header->by_name;
    unsigned field = name.length == 1 ? name.start[0] - 'a' : field_named(name);
    if (field >= KNOWN_FIELDS)
        return 1;
    if (values->seen >> field & 1)
        return is_same_value(value, values->values[field]);
    values->seen |= 1u << field;
    values->values[field] = value;
    return 1;
}

/* Parse an integer of up to `bits` bits in Java's format. */
static inline int read_number(Text text, int bits, int64_t *number)
{
    size_t at = text.length && text.start[0] == '-';
    if (at == text.length || text.length - at > 18 || (text.start[at] == '0' && text.length > 1))
        return 0;
    int64_t value = 0;
    for (size_t i = at; i < text.length; i++) {
        if (text.start[i] < '0' || text.start[i] > '9')
            return 0;
        value = 10 * value + text.start[i] - '0';
    }
    *number = at ? -value : value;
    return bits == 64 || (*number >= INT32_MIN && *number <= INT32_MAX);
}

/* ---------------------------------------------------------------------------------------------------------- JSON */

static inline void skip_whitespace(Input *input)
{
    while (input->at < input->end && *input->at <= ' '
           && (*input->at == ' ' || *input->at == '\n' || *input->at == '\r' || *input->at == '\t'))
        input->at++;
}

/* Skip whitespace, and then `letter` if it comes next. Returns whether it did. */
static inline int skip(Input *input, char letter)
{
    if (input->at == input->end || *input->at != letter) {
        skip_whitespace(input);
        if (input->at == input->end || *input->at != letter)
            return 0;
    }
    input->at++;
    return 1;
}

/* Return the position of the first quote, backslash, control character or non-ASCII byte, or `end` if there is none. */
static inline const uint8_t *skip_plain(const uint8_t *at, const uint8_t *end)
{
#ifdef __SSE2__
    for (; end - at >= 16; at += 16) {
        __m128i bytes = _mm_loadu_si128((const __m128i *)at);
        __m128i unprintable = _mm_cmplt_epi8(bytes, _mm_set1_epi8(' ')); /* non-ASCII bytes are negative */
        __m128i special = _mm_or_si128(_mm_cmpeq_epi8(bytes, _mm_set1_epi8('"')), _mm_cmpeq_epi8(bytes, _mm_set1_epi8('\\')));
        int found = _mm_movemask_epi8(_mm_or_si128(unprintable, special));
        if (found)
            return at + __builtin_ctz(found);
    }
#endif
    while (at < end && *at != '"' && *at != '\\' && *at >= ' ' && *at < 0x80)
        at++;
    return at;
}

/* Read a \u escape. Returns its UTF-16 code unit, or -1. */
static inline int32_t read_code_unit(Input *input)
{
    if (input->end - input->at < 6 || input->at[0] != '\\' || input->at[1] != 'u')
        return -1;
    int32_t unit = 0;
    for (int i = 2; i < 6; i++) {
        unsigned digit = input->at[i] - '0', letter = (input->at[i] | 0x20) - 'a';
        if (digit > 9 && letter > 5)
            return -1;
        unit = unit << 4 | (digit <= 9 ? digit : letter + 10);
    }
    input->at += 6;
    return unit;
}

/* Read the escape that `input` starts with. Returns its code point, or -1 if it is invalid or a lone surrogate. */
static inline int32_t read_escape(Input *input)
{
    static const char letters[] = "\"\\/bfnrt", meanings[] = "\"\\/\b\f\n\r\t";
    if (input->end - input->at >= 2 && input->at[1] != 'u') {
        const char *found = memchr(letters, input->at[1], sizeof letters - 1);
        input->at += 2;
        return found ? meanings[found - letters] : -1;
    }
    int32_t high = read_code_unit(input);
    if (high < 0xD800 || high > 0xDFFF)
        return high;
    int32_t low = high < 0xDC00 ? read_code_unit(input) : -1;
    return low >= 0xDC00 && low <= 0xDFFF ? 0x10000 + ((high - 0xD800) << 10) + (low - 0xDC00) : -1;
}

static inline uint8_t *put_utf8(uint8_t *to, int32_t point)
{
    int following = (point >= 0x80) + (point >= 0x800) + (point >= 0x10000);
    *to++ = following ? (0xFF80 >> following & 0xFF) | point >> 6 * following : point;
    while (following--)
        *to++ = 0x80 | (point >> 6 * following & 0x3F);
    return to;
}

/* Decode the rest of a JSON string into `scratch`, which must have room for the rest of the input. */
static int decode_string(Input *input, Scratch *scratch, Text *text)
{
    Input rest = *input;
    uint8_t *start = scratch->bytes + scratch->used, *to = start;
    for (;;) {
        size_t plain = skip_plain(rest.at, rest.end) - rest.at;
        to = (uint8_t *)memcpy(to, rest.at, plain) + plain;
        rest.at += plain;
        if (rest.at == rest.end || *rest.at < ' ')
            return 0;
        if (*rest.at == '"')
            break;
        int32_t point = *rest.at == '\\' ? read_escape(&rest) : read_utf8(&rest.at, rest.end);
        if (point < 0)
            return 0;
        to = put_utf8(to, point);
    }
    input->at = rest.at + 1;
    *text = (Text){start, to - start};
    scratch->used += text->length;
    return 1;
}

/* Read a JSON string whose opening quote has been skipped. */
static inline int read_string(Input *input, Scratch *scratch, Text *text)
{
    const uint8_t *stop = skip_plain(input->at, input->end);
    if (stop == input->end || *stop != '"')
        return decode_string(input, scratch, text);
    *text = (Text){input->at, stop - input->at};
    input->at = stop + 1;
    return 1;
}

/* Read an integer, a boolean or null. The first two yield their text, which is also what clients sign. */
static int read_literal(Input *input, Text *text)
{
    int64_t ignored;
    const uint8_t *at = input->at;
    while (at < input->end && (*at == '-' || (*at >= '0' && *at <= '9') || (*at >= 'a' && *at <= 'z')))
        at++;
    *text = (Text){input->at, at - input->at};
    input->at = at;
    if (!IS(*text, "null"))
        return IS(*text, "false") || IS(*text, "true") || read_number(*text, 64, &ignored);
    *text = (Text){0};
    return 1;
}

static inline int read_name(Input *input, Scratch *scratch, Text *name)
{
    const uint8_t *at = input->at;
    if (input->end - at >= 4 && at[0] == '"' && at[1] >= 'a' && at[1] <= 'z' && at[2] == '"' && at[3] == ':') {
        *name = (Text){at + 1, 1}; /* most names are one letter */
        input->at += 4;
        return 1;
    }
    return skip(input, '"') && read_string(input, scratch, name) && skip(input, ':');
}

static inline int read_value(Input *input, Scratch *scratch, Text *value)
{
    return skip(input, '"') ? read_string(input, scratch, value) : read_literal(input, value);
}

static int read_fields(Input *input, Header *header)
{
    if (header->has_fields++ || !skip(input, '{'))
        return 0;
    do {
        Text name, value;
        if (!read_name(input, header->scratch, &name) || !read_value(input, header->scratch, &value)
            || !note_field(header, name, value))
            return 0;
    } while (skip(input, ','));
    return skip(input, '}');
}

static int read_member(Input *input, Header *header)
{
    Text name, value;
    int64_t ignored;
    if (!read_name(input, header->scratch, &name))
        return 0;
    if (IS(name, "extFields"))
        return read_fields(input, header);
    int64_t *number = IS(name, "code") ? &header->code : IS(name, "opaque") ? &header->request->opaque
        : IS(name, "flag") ? &header->flag : IS(name, "version") ? &ignored : NULL;
    if (!number)
        return read_value(input, header->scratch, &value);
    if (number == &header->code && header->has_code++) /* the router dispatches a request by its first code */
        return 0;
    skip_whitespace(input);
    return read_literal(input, &value) && read_number(value, 32, number);
}

static int read_json(Input *input, Header *header)
{
    /* Decoding never makes a string longer. */
    if ((size_t)(input->end - input->at) > sizeof header->scratch->bytes - header->scratch->used || !skip(input, '{'))
        return 0;
    do {
        if (!read_member(input, header))
            return 0;
    } while (skip(input, ','));
    if (!skip(input, '}'))
        return 0;
    skip_whitespace(input);
    return input->at == input->end;
}

/* ------------------------------------------------------------------------------------------------------ ROCKETMQ */

static inline int is_utf8(Text text)
{
    uint8_t bits = 0;
    for (size_t i = 0; i < text.length; i++)
        bits |= text.start[i];
    for (const uint8_t *at = text.start, *end = at + text.length; bits >= 0x80 && at < end;)
        if (read_utf8(&at, end) < 0)
            return 0;
    return 1;
}

int read_counted(Input *input, int width, Text *text)
{
    if (input->end - input->at < width)
        return 0;
    size_t length = width == 2 ? (size_t)input->at[0] << 8 | input->at[1] : read_u32(input->at);
    input->at += width;
    if ((size_t)(input->end - input->at) < length)
        return 0;
    *text = (Text){input->at, length};
    input->at += length;
    return 1;
}

/* Parse a ROCKETMQ header: numbers, a remark, and name-value pairs. */
static int read_binary(Input *input, Header *header)
{
    Text remark, fields;
    if (input->end - input->at < 13)
        return 0;
    const uint8_t *head = input->at;
    input->at += 13;
    if (!read_counted(input, 4, &remark) || !read_counted(input, 4, &fields) || input->at != input->end || !is_utf8(remark))
        return 0;
    header->code = head[0] << 8 | head[1];
    header->request->opaque = (int32_t)read_u32(head + 5);
    header->flag = (int32_t)read_u32(head + 9);
    Input pairs = {fields.start, fields.start + fields.length};
    while (pairs.at < pairs.end) {
        Text name, value;
        if (!read_counted(&pairs, 2, &name) || name.length > INT16_MAX || !read_counted(&pairs, 4, &value) || !is_utf8(name)
            || !is_utf8(value) || !note_field(header, name, value.length ? value : (Text){0}))
            return 0;
    }
    return 1;
}

/* --------------------------------------------------------------------------------------------------------- sends */

static inline Text value_of(const Values *values, int field)
{
    return values->seen >> field & 1 ? values->values[field] : (Text){0};
}

/* Parse an optional 32-bit field, which is 0 if it is missing or empty. */
static inline int read_optional(Text text, int64_t *number)
{
    *number = 0;
    return !text.length || read_number(text, 32, number);
}

/* Parse an optional boolean. The C++ client writes 0 and 1. */
static inline int read_boolean(Text text, int *is_true)
{
    *is_true = IS(text, "true") || IS(text, "1");
    return *is_true || !text.length || IS(text, "false") || IS(text, "0");
}

/* Return whether Python would convert these values like Java does, for which "1" is false: see `_header_by_field`. */
static int has_empty_option(const Values *values)
{
    static const int options[] = {TEMPLATE_QUEUES, RECONSUME_TIMES, UNIT_MODE, MAX_RECONSUME_TIMES};
    for (size_t i = 0; i < sizeof options / sizeof *options; i++)
        if (value_of(values, options[i]).start && !value_of(values, options[i]).length)
            return 1;
    return 0;
}

static int convert_values(const Values *values, Request *request)
{
    int64_t unused_number;
    int unused_boolean;
    request->topic = value_of(values, TOPIC);
    request->properties = value_of(values, PROPERTIES);
    if (!request->properties.start)
        request->properties.start = (const uint8_t *)"";
    return value_of(values, GROUP).start && request->topic.start
        && read_number(value_of(values, QUEUE_ID), 32, &request->queue_id)
        && read_number(value_of(values, SYS_FLAG), 32, &request->sys_flag)
        && read_number(value_of(values, BORN_MS), 64, &request->born_ms)
        && read_number(value_of(values, MESSAGE_FLAG), 32, &request->message_flag)
        && read_optional(value_of(values, RECONSUME_TIMES), &request->reconsume_times)
        && read_optional(value_of(values, TEMPLATE_QUEUES), &unused_number)
        && read_optional(value_of(values, MAX_RECONSUME_TIMES), &unused_number)
        && read_boolean(value_of(values, UNIT_MODE), &unused_boolean)
        && read_boolean(value_of(values, BATCH), &request->is_batch)
        && !(IS(value_of(values, BATCH), "1") && has_empty_option(values));
}

/* As in quorate/_limits.py. Larger headers are left to `FrameReader`, which knows the limit of the connection. */
#define UNAUTHENTICATED_HEADER_BYTES (200 * 1024)

int read_frame(Input *input, Frame *frame)
{
    Text whole;
    if (!read_counted(input, 4, &whole) || whole.length < 4)
        return 0;
    size_t header_length = read_u32(whole.start) & 0xFFFFFF;
    if (header_length > whole.length - 4 || header_length > UNAUTHENTICATED_HEADER_BYTES)
        return 0;
    frame->serialization = whole.start[0];
    frame->header = (Text){whole.start + 4, header_length};
    frame->body = (Text){whole.start + 4 + header_length, whole.length - 4 - header_length};
    return 1;
}

static inline int read_header(const Frame *frame, Header *header, Request *request, Field *fields, Scratch *scratch)
{
    Input input = {frame->header.start, frame->header.start + frame->header.length};
    request->body = frame->body;
    request->fields = fields;
    request->opaque = request->field_count = 0;
    header->request = request;
    header->scratch = scratch;
    header->code = header->flag = header->has_code = header->has_fields = header->by_letter.seen = header->by_name.seen = 0;
    int is_read = frame->serialization == 1 ? read_binary(&input, header) : !frame->serialization && read_json(&input, header);
    request->code = header->code;
    return is_read;
}

int read_any_request(const Frame *frame, Request *request, Field *fields, Scratch *scratch)
{
    Header header;
    return read_header(frame, &header, request, fields, scratch);
}

int read_send(const Frame *frame, Request *request, Field *fields, Scratch *scratch)
{
    Header header;
    if (!read_header(frame, &header, request, fields, scratch))
        return 0;
    /* Either kind of names is valid with any code. The producer group's name shows which one the client uses. */
    int has_letters = header.by_letter.seen >> GROUP & 1, has_names = header.by_name.seen >> GROUP & 1;
    if (has_letters == has_names || !convert_values(has_letters ? &header.by_letter : &header.by_name, request))
        return 0;
    request->is_batch |= header.code == SEND_BATCH_MESSAGE;
    request->is_oneway = header.flag == FLAG_ONEWAY;
    return !(header.flag & ~FLAG_ONEWAY)
        && (header.code == SEND_MESSAGE || header.code == SEND_MESSAGE_V2 || header.code == SEND_BATCH_MESSAGE);
}

/* Compare two names that are not empty. Most differ in their first byte. */
static inline int compare_names(Text one, Text other)
{
    if (one.start[0] != other.start[0])
        return one.start[0] - other.start[0];
    int order = memcmp(one.start, other.start, one.length < other.length ? one.length : other.length);
    return order ? order : (one.length > other.length) - (one.length < other.length);
}

/* Sort fields by name. Returns 0 if a name is empty. */
static int sort_fields(Field *fields, size_t count)
{
    for (size_t sorted = 0; sorted < count; sorted++) {
        if (!fields[sorted].name.length)
            return 0;
        if (!sorted || compare_names(fields[sorted].name, fields[sorted - 1].name) >= 0)
            continue;
        Field field = fields[sorted];
        size_t at = sorted;
        for (; at && compare_names(field.name, fields[at - 1].name) < 0; at--)
            fields[at] = fields[at - 1];
        fields[at] = field;
    }
    return 1;
}

int read_signed_text(const Request *request, SignedText *text)
{
    if (request->field_count > FIELDS_MAX || !sort_fields(request->fields, request->field_count))
        return 0;
    text->access_key = text->signature = (Text){0};
    text->count = 0;
    for (const Field *field = request->fields; field < request->fields + request->field_count; field++) {
        /* In a signed ROCKETMQ header, Java clients write each field twice, and sign it once. */
        if (field > request->fields && !compare_names(field->name, field[-1].name)) {
            if (!is_same_value(field->value, field[-1].value))
                return 0;
            continue;
        }
        if (IS(field->name, "AccessKey"))
            text->access_key = field->value;
        if (IS(field->name, "Signature"))
            text->signature = field->value;
        else if (field->value.length)
            text->parts[text->count++] = field->value;
    }
    text->parts[text->count++] = request->body;
    return text->access_key.length > 0;
}
