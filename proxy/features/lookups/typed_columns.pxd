cimport cython
from proxy.storage.queries cimport encode_column_value, encoded_fields_size

cpdef bytes column_to_typed_field(object value)
cpdef object typed_field_to_column(bytes field)
@cython.locals(encoded=list, fields=list, size=Py_ssize_t)
cpdef list encode_result_rows(object names, object rows, bint is_typed)
