cimport cython
from proxy.storage.queries cimport encode_column_value, encoded_fields_size

cpdef bytes encode_sql_value_with_type(object value)
cpdef object decode_sql_value_with_type(bytes field)
@cython.locals(encoded=list, fields=list, size=Py_ssize_t)
cpdef list encode_result_rows(object names, object rows, bint is_typed)
